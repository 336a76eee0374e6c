"""Judges a fine-tuning with `train.objective=teach`, and describes the result to people. Pure functions.

Such a run, a *lesson*, is validated before and after training. Four questions decide whether the new version of the
model may replace the one before it (`Scores.problem`):

- Has it learned? The loss on the *new* answers must not have risen much.
- Has it forgotten? The loss on *earlier* answers, which former lessons taught, must not have risen much.
- Has it *drifted*? On ordinary conversations, it must stay close to the base model.
- Does it *leak*? It must not give the new answers to questions about other subjects.

A percentage is the geometric mean of the probabilities of the answers' tokens. The drift is the KL divergence from the
base model, in nats per token, on ordinary conversations that are held out.

The leak is measured on similar questions about subjects that were not trained on. It can find a model that gives a new
answer to most questions of its form, but not one that does so now and then.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from pydantic import SerializerFunctionWrapHandler, model_serializer

from orchestrator.telemetry.format.set_losses import FIGURES, bounded_loss

MAX_FORGOTTEN = 0.25
"""The largest allowed rise of a loss, in nats per token: about one wrong answer among three short ones."""
MAX_DRIFT = 0.5
"""The largest allowed KL divergence from the base model, in nats per token. Models up to here have answered sensibly,
and those above 1 have not."""
SMALL_DRIFT = 0.3
"""Up to this divergence, the summary calls the model close to its base. It decides nothing else."""
MAX_LEAK = 0.3
"""The highest allowed probability of the new answers' words after questions about other subjects. A model at 0.48 has
leaked into four answers of five, and those up to 0.16 into a fifth or fewer."""
MIN_LEAK_RISE = 0.25
"""It is a leak only if the log-probability of those words has risen by more than this, in nats per token. Words that
the model expected there before, such as `Yes`, have not leaked."""


@dataclass(frozen=True)
class Scores:
    """The losses of a lesson's sets before and after fine-tuning, in nats per token. A set without rows has 0."""

    new_before: float
    new: float
    earlier_before: float
    earlier: float
    drift: float
    """The KL divergence from the base model, on ordinary conversations that were not trained on."""
    forgotten: float
    """How far the loss on earlier rows has risen since the ancestor that knew them best. So small losses add up."""
    leak_before: float = 0.0
    leak: float = 0.0
    """The loss of the new answers' words after held-out questions about other subjects, where they do not belong."""

    @staticmethod
    def of(before: Sequence[float], after: Sequence[float], parent: Scores | None = None) -> Scores | None:
        """Return the scores from the `set_losses` of two validations; None unless both have them."""
        if not (before and after):
            return None
        new_before, earlier_before, _ = map(bounded_loss, before[: len(FIGURES)])
        new, earlier, drift = map(bounded_loss, after[: len(FIGURES)])
        forgotten = max(0.0, (parent.forgotten if parent else 0.0) + earlier - earlier_before)
        has_leak = min(len(before), len(after)) > len(FIGURES)
        return Scores(
            new_before=new_before,
            new=new,
            earlier_before=earlier_before,
            earlier=earlier,
            drift=drift,
            forgotten=forgotten,
            leak_before=bounded_loss(before[-1]) if has_leak else 0.0,
            leak=bounded_loss(after[-1]) if has_leak else 0.0,
        )

    @model_serializer(mode="wrap")
    def _serialized(self, handler: SerializerFunctionWrapHandler) -> dict[str, float]:
        """Leave out a leak that was not scored, because signed records without one must keep their hashes."""
        values: dict[str, float] = handler(self)
        return {name: value for name, value in values.items() if self.leak_before or not name.startswith("leak")}

    @property
    def leaks(self) -> bool:
        """Whether the model has learned to give the new answers to questions about other subjects."""
        return math.exp(-self.leak) > MAX_LEAK and self.leak < self.leak_before - MIN_LEAK_RISE

    @property
    def problem(self) -> str:
        """Why this model should not take the place of the one before it; empty if it may."""
        if self.drift > MAX_DRIFT:
            return "its ordinary answers have moved too far from the base model's"
        if self.forgotten > MAX_FORGOTTEN:
            return "it has forgotten too much of what earlier versions knew"
        if self.leaks:
            return "it gives the new answers to questions about other things, too"
        return "it knows the new answers less well than before" if self.new > self.new_before + MAX_FORGOTTEN else ""

    @property
    def certainty(self) -> str:
        """How sure the model is of the new answers, as a percentage."""
        return _sure(self.new)

    def lines(self) -> list[str]:
        """Return a sentence for each score. A percentage is the geometric mean of the tokens' probabilities."""
        lines = [f"New answers: it is {_sure(self.new)} sure of their words, and was {_sure(self.new_before)}."]
        if self.earlier or self.earlier_before:
            lines.append(f"Earlier answers: it is {_sure(self.earlier)} sure, and was {_sure(self.earlier_before)}.")
        if self.drift:
            how = "close to" if self.drift <= SMALL_DRIFT else "not far from" if self.drift <= MAX_DRIFT else "far from"
            lines.append(
                f"Ordinary answers: {how} the base model's (drift {self.drift:.2f}; the limit is {MAX_DRIFT})."
            )
        if self.leak_before:
            lines.append(
                f"Questions about other things: it is {_sure(self.leak)} sure of the new answers' words, and was "
                f"{_sure(self.leak_before)} (the limit is {100 * MAX_LEAK:.0f} %)."
            )
        return lines


def scores_of(before: Sequence[float], after: Sequence[float]) -> Scores | None:
    """Return the scores of a single lesson, for its report."""
    return Scores.of(before, after)


def _sure(loss: float) -> str:
    """Format a mean loss as a percentage: the geometric mean of the tokens' probabilities."""
    return f"{100 * math.exp(-loss):.0f} %"
