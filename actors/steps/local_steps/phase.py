"""The leader's phase of work in an exact round of local steps: when another step follows, and when the round ends."""

from __future__ import annotations

from actors.steps.local_steps.planner import LocalPlanner
from actors.steps.recovery.view_change import awaits_save, lets_leave
from actors.steps.rounds.exact_phases import ExactSlot, WorkPhase
from actors.steps.rounds.exact_planner import RemainingWork
from actors.steps.rounds.phases import LeaderPhase
from actors.steps.shared.faults import Fault
from actors.steps.shared.founders import founders_among


class LocalSlot(ExactSlot):
    """The type of a slot as `LocalWorkPhase` sees it."""

    planner: LocalPlanner


class LocalWorkPhase(WorkPhase):
    """Begins the next step whenever one is complete, until the round ends."""

    _slot: LocalSlot

    def _advance(self) -> LeaderPhase:
        """First wait for workers that are cut off, because other routes would cost them their work of the round."""
        context = self._context
        is_planning = self._slot.paused is None and context.setup.trains
        if is_planning and (seconds := self._slot.planner.round.absence_s()) > 0:
            context.timeouts.after(context.now, ("absence",), seconds, "")
            return self.name
        return super()._advance()

    def _remaining_work(self) -> RemainingWork:
        """Return what the steps so far lack; otherwise the next step, or at the round's end its repeats."""
        slot = self._slot
        remaining = super()._remaining_work()
        if remaining:
            return remaining
        if not self._round_continues():
            return slot.planner.repeats()
        if slot.member_reports.resetting:  # a replica is about to discard work, which the step will then lack
            return remaining
        slot.disruptions.begin_step()
        return slot.planner.begin_step()

    def _round_continues(self) -> bool:
        """Whether another local step follows. A stop does not wait for more.

        Nor does a member that could leave, except in a large round, which would then always end after one step.
        """
        context = self._context
        slot = self._slot
        progress = slot.planner.round
        if progress.begun >= progress.length or context.peers.stopping or progress.is_repeating or progress.is_full():
            return False
        if self._halts.awaited_leavers or awaits_save(context, slot.admission_queue, slot.member_reports):
            return False
        if context.outlasts_losses or not lets_leave(context, slot.admission_queue, slot.member_reports):
            return True
        leaving = slot.admission_queue.leaving
        if founders_among(context, leaving):
            return False
        # A contributor without work loses nothing by going at once.
        working = [peer for peer in leaving if slot.member_reports.counted.counted.get(peer)]
        for peer in working:
            context.trust.enter_fault(peer, Fault.UNFINISHED)
        return not working
