"""The one place that chooses the kind of round."""

from __future__ import annotations

from actors.steps.core.step_state import StepContext
from actors.steps.rounds.exact.kind import ExactRounds
from actors.steps.rounds.flowing.kind import FlowingRounds
from actors.steps.rounds.shared.kind import RoundKind


class RoundKinds:
    """Each decision chooses anew: a run with flowing rounds also has exact steps, such as its closing one."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self.exact = ExactRounds(context)
        self.flowing = FlowingRounds(context)
        self.all: tuple[RoundKind, ...] = (self.exact, self.flowing)

    @property
    def current(self) -> RoundKind:
        """The kind of the round under way."""
        return self.flowing if self._context.flows else self.exact


def kind_of(context: StepContext) -> RoundKind:
    """Return the kind of the round under way, for a caller that needs only its rules."""
    return RoundKinds(context).current


def in_flowing_run(context: StepContext, sender: str, message: object) -> str:
    """The sender rule of the messages that only flowing rounds have."""
    return "" if context.setup.has_flowing_rounds else "the rounds of this run do not flow"
