"""The one place that chooses the kind of round."""

from __future__ import annotations

from collections.abc import Sequence

from actors.steps.core.step_state import StepContext
from actors.steps.rounds.exact.kind import ExactRounds
from actors.steps.rounds.shared.kind import RoundKind


class RoundKinds:
    """Exact rounds, and the kinds that extensions add.

    Each decision chooses anew: a run with another kind of round also has exact steps, such as its closing one.
    """

    def __init__(self, context: StepContext, added: Sequence[RoundKind] = ()) -> None:
        self.all: tuple[RoundKind, ...] = (ExactRounds(context), *added)

    @property
    def current(self) -> RoundKind:
        """The kind of the round under way."""
        return next(kind for kind in reversed(self.all) if kind.applies)
