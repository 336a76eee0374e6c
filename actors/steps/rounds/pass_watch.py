"""The hooks by which a run that checks work observes the passes of a stage.

`StageWorker` calls them when a tensor arrives, when a pass is computed and when microbatches are dropped.
`after_checks` lets open checks delay the commit. `checks/` overrides them to sign results and to have them recomputed.
"""

from __future__ import annotations

from collections.abc import Callable

from actors.steps.consensus.evidence import SignedAnswer
from actors.steps.consensus.planned_route import PlanNumber
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.shared.events import Computed
from actors.steps.shared.shard_jobs import (
    Payload,
)


class PassWatch:
    """Checks nothing; `actors.steps.checks.witness` does."""

    def round_opened(self, plan: PlanNumber) -> None:
        """This plan is the first of a round of local steps."""

    def admits(self, message: Forward | Backward, payload: Payload) -> bool:
        """Whether an activation or gradient that the stage expects is computed."""
        return True

    def answered(self, message: Forward, event: Computed, loss: float, inner_steps: int) -> tuple[SignedAnswer, ...]:
        """A pass of the microbatch that came with `message` is computed. Return what travels with its result."""
        return ()

    def dropped(self, index: int) -> None:
        """A microbatch of a flowing round is given up here."""

    def drained(self) -> None:
        """The last pass of a flowing round is computed."""

    def after_checks(self, report: Callable[[], None]) -> None:
        """Call `report` when the step may be committed."""
        report()
