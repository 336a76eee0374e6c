"""Lets a step begin when the driver has handed over its rows of a live source.

A *live source* produces its training samples, the *rows*, while the run goes on.
"""

from __future__ import annotations

from actors.steps.member.leader import Leader
from actors.steps.pipeline.microbatch_origin import MicrobatchOrigin
from actors.steps.shared.events import RowsHeld
from actors.steps.shared.part import Part, on_event
from actors.steps.shared.step_state import StepContext


class RowArrival(Part):
    """Records in `context.held.row_steps` which steps have their rows, and wakes the parts that wait for them.

    The driver gives every participant the same rows. So a leader pauses until it has them itself, and no timeout runs
    while the source works. An origin that gets them a moment later only starts its microbatches then.
    """

    def __init__(self, context: StepContext, leader: Leader, origin: MicrobatchOrigin) -> None:
        super().__init__(context)
        self._leader = leader
        self._origin = origin

    @on_event(RowsHeld)
    def arrived(self, event: RowsHeld) -> None:
        """Go on with whatever has waited for the rows."""
        context = self._context
        had_rows = context.has_rows
        context.held.row_steps = event.steps
        if context.has_rows and not had_rows:
            self._origin.corpus_changed()
            self._leader.consider()
