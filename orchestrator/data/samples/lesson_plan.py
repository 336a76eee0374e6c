"""The sizes of a lesson, which is what `train.objective=teach` trains on. An extension makes its samples.

A lesson teaches a model a few *new* rows. It mixes them with *earlier* rows (`data.replay`), which the model is to
keep, and with *ordinary* conversations, on which it is kept close to its base. A *pass* goes through the lesson once.
"""

from __future__ import annotations

from dataclasses import dataclass

MIN_PASSES = 2
MIN_STEPS = 20
MIN_STEPS_WITH_SIMILAR = (40, 50, 60)
"""The least steps of a lesson with similar questions, for one new answer, two, and more. To tell a subject from others
takes longer than to learn an answer by heart. After 41 steps, a model has mixed up the words of five facts."""
LEARNED_LOSS = 0.005
"""The validation loss of all new rows below which the run stops, in nats per token. At 0.02 a model has the answers by
heart, but misses many questions in other words."""


@dataclass(frozen=True)
class SourceUse:
    """What a lesson does with one source of new rows."""

    rows: int
    answers: int
    """The number of different answers."""
    trained: int
    """The rows that are trained on in one pass over the lesson, with their repeats."""


@dataclass(frozen=True)
class LessonPlan:
    """The numbers of a lesson's rows and steps, as they are shown to the user."""

    new: tuple[SourceUse, ...]
    held_out: int
    earlier: int
    replayed: int
    """The earlier rows in one pass, with their repeats."""
    ordinary: int
    steps: int
    """The steps of one pass."""
    similar: int = 0
    """The questions about other subjects on which the model is kept close to its base."""

    @property
    def least_steps(self) -> int:
        """The steps that a run takes although one pass is shorter."""
        if not self.similar:
            return MIN_STEPS
        answers = sum(source.answers for source in self.new)
        return MIN_STEPS_WITH_SIMILAR[min(answers, len(MIN_STEPS_WITH_SIMILAR)) - 1]
