"""The leader's phases of work and averaging in a flowing round. Neither waits for a contributor beyond a deadline."""

from __future__ import annotations

import math
from collections.abc import Collection

from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.leader_messages import AveragingStalled, ReadyToCommit
from actors.steps.open_run.flowing.averages import FlowAverages
from actors.steps.open_run.flowing.events import RoundReopened
from actors.steps.open_run.flowing.planner import FlowPlanner
from actors.steps.open_run.flowing.route_losses import RoutedLoss
from actors.steps.open_run.trust.judge import enter_fault, is_heard
from actors.steps.open_run.wire.messages import PassLog, SlicesLate
from actors.steps.pipeline.messages import MicrobatchDone, MicrobatchLate
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.rounds.average_phase import BaseAveragePhase
from actors.steps.rounds.led_slot import LedSlot, PauseReason
from actors.steps.rounds.phases import LeaderPhase
from actors.steps.rounds.work_phase import BaseWorkPhase
from actors.steps.shared.faults import Fault
from actors.steps.shared.founders import founders_among
from actors.steps.shared.shard_jobs import Purpose

CHECK_HEARTBEATS = 0.25
"""Deadlines are looked at this often."""
FOUNDER_TIMEOUTS = 2.0
"""The minimum timeouts for which a founder's log is awaited."""
READY_SHARE = 0.1
"""Once founders have all averages, the others get this share of the time that averaging has taken."""


class FlowSlot(LedSlot):
    """A slot of a flowing round. Voters get whole plans, so that any of them can continue the round."""

    voters_get_whole_plans = True
    planner: FlowPlanner
    averaging: FlowAverages

    @property
    def is_spent(self) -> bool:
        """Members report no counted microbatches, so any plan of the round may have led to work."""
        return super().is_spent or self.context.plan.flow is not None

    @property
    def without_work(self) -> set[str]:
        """The contributors that are suspended."""
        context = self.context
        return set(filter(self.planner.memory.standings.cause, context.view.peers & context.decision.contributors))


def _check_soon(slot: LedSlot) -> None:
    context = slot.context
    if not context.timeouts.is_running(("deadline",)):
        context.timeouts.after(context.now, ("deadline",), CHECK_HEARTBEATS * context.setup.heartbeat_s, "")


class FlowWorkPhase(BaseWorkPhase):
    """Keeps the pipeline full until the round's end, collects the logs, and fixes whose work counts."""

    def __init__(self, slot: LedSlot, saver: CheckpointSaver) -> None:
        super().__init__(slot, saver)
        assert isinstance(slot, FlowSlot)
        self._planner = slot.planner
        self._averaging = slot.averaging
        self._memory = slot.planner.memory
        self._asked_at = -math.inf
        """When the last plan went out."""
        self._polled: set[str] = set()
        """Members that were asked how far their average has got."""
        self._unanswered: set[str] = set()
        self._is_reviewed = False

    def consider(self) -> LeaderPhase:
        """A stop has to know whether the round has complete steps."""
        self._slot.planner.round.losses = self._memory.led.losses or list(self._context.plan.losses)
        self._is_reviewed = False
        _check_soon(self._slot)
        return self.name if self._awaits_link() else super().consider()

    def consider_soon(self) -> LeaderPhase:
        """A deadline can come in the same tick as the review, and must not plan with a member that is lost."""
        self._is_reviewed = False
        return super().consider_soon()

    def _awaits_link(self) -> bool:
        """Pause while the leader's link is in doubt, and then until the contributors have found their way back."""
        context = self._context
        link = self._memory.own_link
        led = self._memory.led
        if link.is_suspect and link.back_at is not None:
            link.is_suspect = not self._are_all_back() and context.now < link.back_at + context.setup.min_timeout_s
        if link.is_suspect and context.has_quorum and not context.peers.stopping:
            led.is_cut_off = True
            context.faults.excuse_round()
            self._slot.pause(PauseReason.OWN_LINK, "nearly all contributors are silent, so the lab's link may be down")
            return True
        if led.is_cut_off:
            led.is_cut_off = False
            self._planner.excuse_outage()
        return False

    def _awaited_stages(self) -> list[int]:
        """What the round has done so far is committed first."""
        flow = self._context.plan.flow
        is_inherited = flow and flow.released and self._memory.led.last_plan < self._context.plan.last_plan
        return [] if self._memory.led.released or is_inherited else self._planner.stages_without_cards()

    def _are_all_back(self) -> bool:
        reports = self._slot.member_reports
        ledger = self._memory.ledger
        working = ledger.logs.keys() - ledger.out
        return all(
            reports.is_worker(peer) and working.isdisjoint(reports.reports[peer].unreachable) for peer in working
        )

    def _advance(self) -> LeaderPhase:
        self._planner.review()
        self._is_reviewed = True
        return self._continue()

    @property
    def _may_plan(self) -> bool:
        return self._is_reviewed and self._is_settled and self._slot.paused is None

    def _continue(self) -> LeaderPhase:
        planner = self._planner
        if not self._may_plan:
            return self.name
        _check_soon(self._slot)
        is_open = self._memory.led.last_plan > (0, 0, 0)
        if not (is_open and planner.is_drained):
            if planner.needs_plan:
                self._send_plan()
            return self.name
        if self._memory.led.drained_at is None:
            planner.drain()
            self._send_plan()
        if not self._memory.led.is_settled and self._awaits_logs():
            return self.name
        self._settle()
        last_stage = self._context.view.replicas(self._context.last_stage)
        if not (planner.round.losses and any(self._memory.ledger.work_of(member.peer_id) for member in last_stage)):
            self._context.notify(RoundReopened(self._context.step))
            self._memory.open()
            self._send_plan()
            return self.consider() if self._awaited_stages() else self.name
        return self.name if self._awaits_progress() or not self._best_is_saved() else LeaderPhase.AVERAGE

    def _send_plan(self, wants_log: Collection[str] = (), wants_report: Collection[str] = ()) -> None:
        broadcast = self._slot.broadcast
        self._asked_at = self._context.now
        broadcast.send_order(self._planner.next_plan(broadcast.next(), wants_log, wants_report))

    def _awaits_logs(self) -> bool:
        """Whether logs are missing that may still come in time. Those are asked for again."""
        context = self._context
        setup = context.setup
        ledger = self._memory.ledger
        led = self._memory.led
        assert led.drained_at is not None
        knows_routes = len(ledger.routes) >= led.released  # else anybody may have had work
        lacking = [
            peer
            for peer in self._slot.member_reports.workers()
            if peer not in ledger.out and not (ledger.logs[peer].is_complete if peer in ledger.logs else knows_routes)
            if is_heard(context, peer)
        ]
        patience_s = FOUNDER_TIMEOUTS * setup.min_timeout_s if founders_among(context, lacking) else 2 * setup.grace_s
        if not lacking or context.now >= led.drained_at + patience_s:
            return False
        if context.now >= self._asked_at + setup.grace_s / 2:
            self._send_plan(wants_log=lacking)
        return True

    def _settle(self) -> None:
        """Leave out the work of those who are absent, late or wrong."""
        context = self._context
        memory = self._memory
        ledger = memory.ledger
        ledger.out.update(ledger.logs.keys() - self._slot.member_reports.workers())
        if memory.led.is_settled:
            return
        memory.led.is_settled = True
        for peer in self._slot.member_reports.workers():
            if peer not in ledger.logs:
                ledger.out.add(peer)
            elif not ledger.logs[peer].is_complete:
                fault = Fault.UNFINISHED if ledger.logs[peer].process is not None else Fault.NO_LOG
                memory.leave_out(peer, "it has not finished its work by the round's deadline", fault)
        for peer in ledger.false_claimants(memory.led.released):
            memory.suspend(peer, Fault.WRONG)
        losses = [
            RoutedLoss(context.place(index)[0], ledger.routes[index], loss)
            for index, loss in ledger.losses.items()
            if index in ledger.routes
        ]
        worse = memory.route_losses.judge(losses, context.decision.contributors)
        for peer in worse:
            memory.suspend(peer, Fault.LOSSES)
        spoilers = frozenset(worse).union(filter(context.decision.is_barred, ledger.out))
        memory.led.losses[:] = ledger.step_losses(range(self._planner.round.begun), spoilers)

    def _awaits_progress(self) -> bool:
        """Whether the replicas of an interrupted average still have time to say with which chunk they can resume."""
        context = self._context
        interrupted = set(self._averaging.interrupted())
        if not interrupted <= self._polled:
            self._unanswered = (self._unanswered | (interrupted - self._polled)) & interrupted
            self._polled |= interrupted
            self._send_plan(wants_report=self._unanswered)
        return bool(self._unanswered & interrupted) and context.now < self._asked_at + context.setup.grace_s

    def report(self, sender: str, report: MemberReport) -> LeaderPhase:
        """Plan again if the member can work no longer, or again."""
        reports = self._slot.member_reports
        known = reports.known_of(sender)
        self._enter_withdrawal(sender, report)
        reports.update(sender, report)
        if not self._context.mesh.rules.change_window:
            self._slot.exclude_unreachable()
        was_awaited = sender in self._unanswered
        self._unanswered.discard(sender)
        if known != reports.known_of(sender) or self._slot.paused is not None:
            return self.consider_soon()
        return self._continue() if was_awaited and not self._unanswered else self.name

    def _enter_withdrawal(self, sender: str, report: MemberReport) -> None:
        """A member that says that it can no longer work costs the microbatches that it has."""
        context = self._context
        if report.commit == context.step and report.data_ok:
            return
        for flight in self._memory.led.flights.values():
            if sender == flight.route.origin or (report.commit != context.step and sender in flight.route.replicas):
                enter_fault(context, sender, Fault.DISRUPTS, "it gives up work that it has")
                return

    def microbatch_returned(self, sender: str, message: MicrobatchDone) -> LeaderPhase:
        """Release more if there is room."""
        self._planner.returned(sender, message)
        return self._continue()

    def values_refused(self, witness: str, peer: str, key: tuple[Purpose, int], *, is_confirmed: bool) -> LeaderPhase:
        """The routes show who spoils microbatches."""
        self._memory.led.refusers.add(witness)
        return self.work_dropped(peer, key)

    def microbatch_overdue(self, sender: str, message: MicrobatchLate) -> LeaderPhase:
        """Only routes count against a member."""
        self._context.ignore("a complaint in a round that has its own deadlines")
        return self.name

    def work_logged(self, sender: str, log: PassLog) -> LeaderPhase:
        """Losses may complete microbatches, and a closed log the round."""
        if sender in self._memory.ledger.out and self._may_plan:
            self._planner.review()
        if log.losses:
            self._planner.land(log.counted)
        return self._continue()

    def timeout(self, timer: str, text: str) -> LeaderPhase:
        """Drop what is late."""
        if timer != "deadline":
            return super().timeout(timer, text)
        _check_soon(self._slot)
        self._slot.broadcast.poll(self._memory.own_link.review())
        if self._memory.own_link.is_suspect or self._memory.led.is_cut_off:
            return self.consider()
        if self._may_plan:
            self._planner.drop_late()
        return self._continue()


class FlowAveragePhase(BaseAveragePhase):
    """Only the loss of a part interrupts an average, and only that of its own stage."""

    def __init__(self, slot: LedSlot) -> None:
        super().__init__(slot)
        assert isinstance(slot, FlowSlot)
        self._averaging = slot.averaging
        self._memory = slot.planner.memory
        self._ordered_at = self._context.now
        self._judges_from = -math.inf

    def enter(self) -> LeaderPhase:
        """Order the averages, and watch their deadlines."""
        _check_soon(self._slot)
        return super().enter()

    def report(self, sender: str, report: MemberReport) -> LeaderPhase:
        """Go on without a member that cannot take part any more."""
        reports = self._slot.member_reports
        known = reports.known_of(sender)
        reports.update(sender, report)
        if known == reports.known_of(sender):
            return self.name
        self._slot.exclude_unreachable()
        lost = self._averaging.members.difference(reports.workers())
        if not lost:
            return self.name
        self._slot.disruptions.count_report(sender)
        return self._break_off(f"{self._context.names(lost)} cannot take part")

    def work_logged(self, sender: str, log: PassLog) -> LeaderPhase:
        """A member may have lost its part."""
        if sender in self._memory.ledger.out and self._averaging.expected(sender):
            return self._break_off(f"{self._context.name(sender)} has lost its work")
        return self.name

    def averaging_stalled(self, sender: str, message: AveragingStalled) -> LeaderPhase:
        """A replica cannot go on. If it names nobody, it is the cause itself."""
        if not self._averaging.is_current(sender, message):
            return self.name
        self._averaging.accuse(sender, message.missing or [sender])
        if self._judges_from == -math.inf:
            # A founder may be about to name the true cause.
            self._judges_from = self._context.now + self._context.setup.heartbeat_s / 2
        return self._judge()

    def slices_late(self, sender: str, message: SlicesLate) -> LeaderPhase:
        """A replica says who is far behind the others."""
        running = self._memory.led.averages.get(self._slot.member_reports.stage_of(sender) or 0)
        if running is None or running.attempt.order != message.attempt or sender not in running.counts:
            return self.name
        self._averaging.accuse(sender, message.late)
        return self._judge()

    def _judge(self) -> LeaderPhase:
        if self._averaging.is_refused:
            return self._break_off("a founder has refused its stage's sums")
        blamed = self._averaging.judge() if self._context.now >= self._judges_from else []
        return self._break_off(f"{self._context.names(blamed)} did not keep up") if blamed else self.name

    def ready_to_commit(self, sender: str, message: ReadyToCommit) -> LeaderPhase:
        """A report of other work than the member's own log has cannot be true."""
        if self._averaging.is_current(sender, message) and set(message.all_counted) != self._averaging.expected(sender):
            return self.not_ready(sender, message, "it has counted other microbatches than it has logged")
        return super().ready_to_commit(sender, message)

    def timeout(self, timer: str, text: str) -> LeaderPhase:
        """Go on without those who have missed a deadline."""
        if timer == "prepared" and self._averaging.awaits_handover():
            self._context.timeouts.after(self._context.now, ("prepared",), self._context.setup.min_timeout_s, text)
            return self.name
        if timer == "prepared":
            late = self._averaging.members - self._averaging.reports.keys()
            if founders_among(self._context, late):  # whole stages wait, and nothing shows for whom
                self._context.faults.excuse_round()
            self._averaging.count_stall(late)
            return self._break_off(f"{self._context.names(late)} was not ready in time")
        if timer != "deadline":
            return super().timeout(timer, text)
        _check_soon(self._slot)
        self._slot.broadcast.poll(self._memory.own_link.review())
        if self._memory.own_link.is_suspect:
            return self._break_off("nearly all contributors are silent")
        if self._averaging.founders_are_ready and not self._averaging.awaits_handover():
            return self._without_unready()
        return self._judge()

    def _conclude(self) -> LeaderPhase:
        if self._averaging.is_refused:
            return self._judge()
        self._averaging.overrule()
        if self._averaging.hand_on_sums():
            self._ordered_at = self._context.now
            return self.enter()
        return super()._conclude()

    def _without_unready(self) -> LeaderPhase:
        context = self._context
        led = self._memory.led
        assert led.drained_at is not None
        if led.founders_ready_at is None:
            led.founders_ready_at = context.now
        late = sorted(self._averaging.members - self._averaging.reports.keys())
        senders = list(filter(self._averaging.sends, late))
        is_wanted = founders_among(context, late) or any(map(self._averaging.awaits_probe, late))
        patience_s = context.setup.grace_s if is_wanted else context.setup.heartbeat_s
        if all(map(self._averaging.is_always_late, late)):
            patience_s *= CHECK_HEARTBEATS
        if senders:
            patience_s = max(2 * context.setup.grace_s, READY_SHARE * (led.founders_ready_at - led.drained_at))
        # Each order needs new reports, which take a moment.
        if context.now < max(led.founders_ready_at + patience_s, self._ordered_at + context.setup.heartbeat_s):
            return self.name
        if not senders:
            self._averaging.dismiss_unready()
            return self._conclude()
        if holders := self._averaging.holders_behind(senders):
            self._averaging.count_stall(holders)
            return self._break_off(f"the sums of {context.names(holders)} have not arrived in time")
        self._averaging.count_stall(senders)
        for peer in context.decision.contributors.intersection(senders) - self._memory.ledger.out:
            missing = led.averages[self._slot.member_reports.stage_of(peer) or 0].accusations.get(peer, ())
            if len(missing) == 1:  # an owner may have kept its sums from this one alone
                self._averaging.route_around(peer, *missing)
            # A sum with a false signature proves nothing against either end, so the stage first tries without it.
            if not (len(missing) == 1 and self._averaging.seeks_proof):
                self._memory.suspend(peer, Fault.UPLINK)
        return self._break_off(f"{context.names(senders)} was not ready in time")
