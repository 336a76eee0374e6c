"""Records in the checkpoint store which layers each participant has been given.

A participant, or a group of them, may only ever hold a limited share of the model. A run that resumes from an earlier
checkpoint would forget the assignments made since then, so they are stored apart from the checkpoints.
"""

from __future__ import annotations

from itertools import islice

from actors.steps.shared.checkpoint_rules import has_store, is_guest
from actors.steps.shared.effects import RecordHoldings
from actors.steps.shared.held_layers import holdings_of
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part
from actors.steps.shared.step_state import StepContext

WRITERS = 3
"""Members that write the record, or more if as many may lie. It is lost only if all of them fail with the run."""


class HoldingRecord(Part):
    """The first reachable members with a store write what each key and group has held, whenever that changes.

    Where the members' disks are the store, each writes to its own: any of them may found the next run without the rest.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._is_due = True

    def decided(self, change: DecisionChange) -> None:
        """Write the record if the assignments or the members have changed, before any state is provided for them."""
        before = change.before
        decision = change.decision
        self._is_due = self._is_due or decision.assignments != before.assignments
        if decision.members != before.members or decision.assignments != before.assignments:
            self._write()

    def peer_lost(self, peer: str) -> None:
        """Write the record, in case the lost peer should have written it and has not."""
        self._write()

    def stores_changed(self) -> None:
        """Write the record, in case a member that was expected to write it has no store."""
        self._write()

    def _write(self) -> None:
        context = self._context
        setup = context.setup
        # A run that only serves has no store of its own. Its founders write to that of its checkpoint.
        serves_guests = not setup.trains and setup.resumed_timeline >= 0 and bool(context.decision.tickets)
        if not (self._is_due and (setup.checkpoint_interval or serves_guests) and context.view.number > 0):
            return
        here = (member.peer_id for member in context.view.members if member.peer_id in context.peers.reachable)
        if serves_guests:
            able = (peer for peer in here if context.absence.guests_share_store or not is_guest(context, peer))
        else:
            able = (peer for peer in here if has_store(context, peer))
        writers = islice(able, WRITERS + setup.consensus.liars)
        if setup.checkpoint.keepers or context.me.peer_id in writers:
            self._is_due = False
            context.out.append(RecordHoldings(holdings_of(context.decision, context.setup.layers).entries))
