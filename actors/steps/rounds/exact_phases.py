"""The leader of an exact round plans until every stage has counted every microbatch, and then waits for all parts.

In an *exact* round, no microbatch is dropped: lost work is computed again. `WorkPhase` and `AveragePhase` are the two
phases of `Leader` that do that. Each method handles one event and returns the next phase, so `return self.name` means
that the phase goes on.

Among a few trusted members, every report is believed and leads to a new plan at once. Two situations differ:

- In a large mesh, the leader gathers changes for `rules.change_window` and plans once, and origins hold back their
  reports for `rules.report_delay`.
- A member that may lie, such as a contributor, could force new plans for ever, so `slot.disruptions` counts how often
  it does. A contributor's complaint about another member counts only once `trust.hear` confirms it.
"""

from __future__ import annotations

from dataclasses import replace

from actors.run_events.planning import NoMicrobatchDone
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.leader_messages import AveragingStalled
from actors.steps.pipeline.messages import MicrobatchDone, MicrobatchLate
from actors.steps.rounds.average_phase import BaseAveragePhase
from actors.steps.rounds.exact_averages import AveragingRounds
from actors.steps.rounds.exact_planner import Planner, RemainingWork
from actors.steps.rounds.led_slot import LedSlot
from actors.steps.rounds.phases import LeaderPhase
from actors.steps.rounds.work_phase import DONE_DEPTH, BaseWorkPhase
from actors.steps.shared.faults import Fault
from actors.steps.shared.founders import founders_among
from actors.steps.shared.shard_jobs import Purpose


class ExactSlot(LedSlot):
    """A slot of an exact round."""

    planner: Planner
    averaging: AveragingRounds


class WorkPhase(BaseWorkPhase):
    """The leader knows what members hold, and plans what is missing."""

    _slot: ExactSlot

    def _advance(self) -> LeaderPhase:
        """Plan what is missing; average when nothing is."""
        context = self._context
        slot = self._slot
        if slot.paused is not None or not context.setup.trains:
            return self.name
        planner = slot.planner
        broadcast = slot.broadcast
        planner.reset_double_counts(broadcast.number + 1)
        remaining = self._remaining_work()
        if not remaining and not slot.member_reports.resetting:
            is_saved = self._best_is_saved() and (not planner.closing or self._last_is_saved())
            return LeaderPhase.AVERAGE if is_saved else self.name
        if not planner.planned:
            broadcast.send_order(planner.plan(broadcast.next(), remaining))
            text = f"step {planner.step}: no microbatch came through"
            context.timeouts.start(context.now, ("done",), "done", text, DONE_DEPTH, times=planner.timeout_factor)
        return self.name

    def _remaining_work(self) -> RemainingWork:
        """Return the microbatches that have to be completed before the average."""
        return self._slot.planner.remaining()

    def _last_is_saved(self) -> bool:
        """Whether the run's last checkpoint is complete, or was awaited for long enough.

        A club (`insists_on_checkpoints`) has no time limit, since its members come back, and free their disks.
        """
        context = self._context
        if context.absence.insists_on_checkpoints:
            context.timeouts.after(context.now, ("saving",), context.setup.heartbeat_s, "")
            return self._checkpoint_saver.order(self._slot.member_reports.workers())
        remaining_s = context.times.decided_at + self._save_limit_s() - context.now
        if self._checkpoint_saver.settled or remaining_s <= 0 or context.step <= context.setup.first_commit:
            return True
        if context.orders_checkpoints and not self._slot.member_reports.missing_stages():
            self._checkpoint_saver.order_if_interrupted(self._slot.member_reports.workers())
            remaining_s = min(remaining_s, context.setup.heartbeat_s)
        context.timeouts.after(context.now, ("saving",), remaining_s, "")
        return False

    def report(self, sender: str, report: MemberReport) -> LeaderPhase:
        """Take a member's report, and plan again if the member holds something else than the leader knew.

        Such a report counts as a disruption. One that changes nothing needs no plan, unless the slot is paused.
        """
        slot = self._slot
        reports = slot.member_reports
        rules = self._context.mesh.rules
        known = reports.known_of(sender)
        before = reports.counted.counted.get(sender)
        was_reset = sender in reports.resetting
        reports.update(sender, report)
        if not rules.change_window:  # otherwise it is done once, when the window closes
            slot.exclude_unreachable()
        after = reports.counted.counted.get(sender)
        indices_before = (before or {}).keys()
        indices_after = (after or {}).keys()
        if not was_reset and indices_before - indices_after:
            self._context.trust.enter_fault(sender, Fault.UNFINISHED)
        # If origins hold back what is done, a report may name microbatches of the plan before the leader hears of them.
        has_only_added = rules.report_delay > 0 and indices_before <= indices_after
        as_planned = has_only_added and slot.planner.follows_plan(sender, indices_after - (before or {}))
        is_same = before == after or (before and after and before.keys() == after.keys())  # a loss may be NaN
        # An excluded contributor cannot force a plan.
        is_out = sender in reports.excluded and sender in self._context.decision.contributors
        if not is_out and (known != reports.known_of(sender) or not (is_same or as_planned)):
            slot.disruptions.count_report(sender)
        elif slot.paused is None:
            return self.name if slot.planner.is_under_way or not rules.change_window else self.consider_soon()
        slot.planner.planned = False
        return self.consider_soon()

    def microbatch_returned(self, sender: str, message: MicrobatchDone) -> LeaderPhase:
        """Take a member's word that a microbatch is done. One that may lie is believed once for each planned route."""
        # A contributor could change a validation loss that it passes on, so the last stage's own report is awaited.
        is_passed_on = message.purpose is Purpose.VALIDATE and message.route.replicas[-1:] != (sender,)
        if is_passed_on and sender in self._context.decision.contributors and self._context.trust.wants_own_losses:
            return self.name
        return self.microbatch_done(message) if self._slot.disruptions.believes_done(sender, message) else self.name

    def microbatch_overdue(self, sender: str, message: MicrobatchLate) -> LeaderPhase:
        """Take a member's word that a microbatch is late. One that may lie is believed only so often."""
        context = self._context
        if not self._slot.disruptions.believes_late(sender, message):
            return self.name
        key = (message.purpose, message.index)
        # An unconfirmed complaint may be the sender's own fault, so only the link between the two is avoided.
        if context.plan.routes.get(key) == message.route and not context.trust.hear(sender, message.peer, Fault.SLOW):
            self._slot.planner.avoid_link(sender, message.peer, key)
            return self._after_exclusions()
        return self.microbatch_late(message)

    def values_refused(self, witness: str, peer: str, key: tuple[Purpose, int], *, is_confirmed: bool) -> LeaderPhase:
        """Repeat a microbatch whose values from `peer` were not finite, as `witness` says.

        If the accusation is confirmed, `peer` is excluded. Otherwise only the link between the two is avoided.
        """
        slot = self._slot
        if not is_confirmed:
            slot.planner.avoid_link(witness, peer, key)
            slot.disruptions.count(witness)
        elif peer not in slot.member_reports.excluded:
            slot.exclude(peer, "its neighbours have received values that are not finite")
            slot.planner.planned = False
        return self.work_dropped(peer, key)

    def microbatch_done(self, message: MicrobatchDone) -> LeaderPhase:
        """Note a finished microbatch and watch for a straggler. After the last one, plan on or begin to average."""
        if message.step_id != self._context.step_id:
            return self.name
        self._context.timeouts.restart(self._context.now, ("done",))
        self._slot.planner.completed(message)
        if straggler := self._slot.planner.straggler:
            now = self._context.now
            self._context.timeouts.after(now, ("straggler",), max(0.0, straggler.due - now), "")
        else:
            self._context.timeouts.cancel(("straggler",))
        if self._slot.planner.is_under_way:
            return self.name
        return self._advance() if self._is_settled and self._slot.planner.planned else self._plan_again()

    def _plan_again(self) -> LeaderPhase:
        """Plan again: at once, or together with the other changes within `MeshRules.change_window`."""
        return self.consider_soon() if self._context.mesh.rules.change_window else self._advance()

    def microbatch_late(self, message: MicrobatchLate) -> LeaderPhase:
        """Choose another route for a late microbatch."""
        self._slot.planner.late(message)
        return self._after_exclusions()

    def timeout(self, timer: str, text: str) -> LeaderPhase:
        """When no microbatch comes through, other origins drive what is left. A straggler is avoided earlier."""
        if timer == "straggler":
            self._slot.planner.avoid_straggler()
            return self._after_exclusions()
        if timer != "done":
            return super().timeout(timer, text)
        self._context.notify(NoMicrobatchDone(self._slot.planner.step, text))
        self._slot.planner.stalled()
        self._slot.disruptions.overdue(self._slot.member_reports.workers())
        for peer in list(self._slot.member_reports.resetting):
            self._slot.exclude(peer, "it does not confirm that it has discarded its gradients")
        return self._after_exclusions()

    def _after_exclusions(self) -> LeaderPhase:
        """Plan; if members are excluded, see first whether the step needs them."""
        return self.consider_soon() if self._slot.member_reports.excluded else self._plan_again()


class AveragePhase(BaseAveragePhase):
    """Any loss breaks the average off, and the lost member's microbatches are planned again."""

    _slot: ExactSlot

    def __init__(self, slot: LedSlot) -> None:
        super().__init__(slot)
        self._unconfirmed: dict[str, AveragingStalled] = {}
        """The complaints of contributors that wait for a second witness."""

    def report(self, sender: str, report: MemberReport) -> LeaderPhase:
        """Break off if a member of the round holds something else than it should average."""
        context = self._context
        slot = self._slot
        known = slot.member_reports.known_of(sender)
        averaging = slot.averaging
        slot.member_reports.update(sender, report)
        is_same = context.mesh.rules.change_window > 0 and known == slot.member_reports.known_of(sender)
        excluded = set() if is_same else slot.exclude_unreachable()
        if excluded & averaging.members:
            slot.disruptions.count_report(sender)
            for peer in sorted(excluded & slot.member_reports.reachability.giving_way.keys()):
                context.trust.enter_fault(peer, Fault.UNCONFIRMED, "it has broken off an average")
            return self._break_off(f"{context.names(excluded)} cannot take part")
        fits = report.commit == context.step and report.all_counted == averaging.expected(sender)
        if sender in averaging.members and not fits:
            slot.disruptions.miscounted(sender, averaging.expected(sender) - report.all_counted)
            return self._break_off(f"{context.name(sender)} has counted other microbatches than planned")
        return self.name

    def averaging_stalled(self, sender: str, message: AveragingStalled) -> LeaderPhase:
        """Handle a replica's complaint that slices are missing: average again, the second time without their sender.

        A contributor's complaint that nobody confirms first waits for a second witness, until the timer "deadline".
        """
        context = self._context
        averaging = self._slot.averaging
        if not averaging.is_current(sender, message):
            return self.name
        named = sorted(averaging.members.intersection(message.missing))
        confirmed = [peer for peer in named if context.trust.hear(sender, peer, Fault.STALLS)]
        if confirmed or not named or context.trust.is_corroborated([sender]):
            return self._stalled(sender, message, confirmed)
        if not self._unconfirmed:
            context.timeouts.after(context.now, ("deadline",), context.setup.min_timeout_s, "")
        self._unconfirmed[sender] = message
        return self.name

    def _stalled(self, sender: str, message: AveragingStalled, confirmed: list[str]) -> LeaderPhase:
        """Break the average off, and blame the `confirmed` members for the stall, or the sender if there are none."""
        context = self._context
        slot = self._slot
        if worst := slot.averaging.stalled(sender, replace(message, missing=tuple(confirmed)), slot.planner.lateness):
            slot.exclude(
                worst, "its part of the average is missing or not finite, or has an unusual size", Fault.STALLS
            )
        elif len(confirmed) <= 1:
            context.trust.enter_fault(confirmed[0] if confirmed else sender, Fault.STALLS)
        return self._break_off(f"{context.name(sender)} waits for {context.names(message.missing)}")

    def timeout(self, timer: str, text: str) -> LeaderPhase:
        """Average again, the second time without members that do not report."""
        averaging = self._slot.averaging
        waiting = [sender for sender in self._unconfirmed if sender not in averaging.reports]
        if waiting and timer in ("deadline", "prepared"):
            return self._stalled(waiting[0], self._unconfirmed[waiting[0]], [])
        if timer != "prepared":
            return self.consider()
        late = averaging.not_ready()
        if founders_among(self._context, late):  # whole stages wait, and nothing shows for whom
            self._context.faults.excuse_round()
        for peer in late:
            if averaging.stalls_too_often(peer):
                self._slot.exclude(peer, "it does not become ready to commit", Fault.STALLS)
            else:
                self._context.trust.enter_fault(peer, Fault.STALLS)
        return self._break_off(f"{self._context.names(late)} was not ready in time")
