"""The leader's phase in which the replicas of each stage average. When all are ready, the commit is proposed.

The leader enters it once the round's microbatches are counted, and sends `StartAveraging`. It then collects each
member's `ReadyToCommit`. If the reports agree, it moves on to the vote. Otherwise it *breaks off*: it gives up this
average, excludes the members at fault, and returns to the work phase. `exact_phases.py` completes this base class. Each
method handles one event and returns the next phase, so `return self.name` means that the phase goes on.
"""

from __future__ import annotations

from dataclasses import replace

from actors.run_events.planning import AveragingRestarted, ParametersDisputed
from actors.steps.consensus.leader_messages import ReadyToCommit, ReportUpdate
from actors.steps.recovery.rollback import agreed_rollback
from actors.steps.recovery.sample_skips import after_spike
from actors.steps.recovery.transfer_messages import StateMismatch
from actors.steps.rounds.averages import AveragingOutcome
from actors.steps.rounds.led_slot import LedSlot, PauseReason
from actors.steps.rounds.phases import LeaderPhase, Phase
from actors.steps.shared.faults import Fault
from actors.steps.shared.shard_jobs import Purpose
from sharding.train_config import LostStagePolicy


class BaseAveragePhase(Phase):
    """One try at averaging. If it cannot end, it is broken off, and planning begins again from what members hold."""

    name = LeaderPhase.AVERAGE

    def __init__(self, slot: LedSlot) -> None:
        super().__init__(slot)
        self._looked_at = self._context.now
        """When requests to join, move or leave were last considered."""

    def enter(self) -> LeaderPhase:
        """Order the replicas to average."""
        context = self._context
        broadcast = self._slot.broadcast
        context.timeouts.done(context.now, ("done",), 4)
        planner = self._slot.planner
        order = self._slot.averaging.begin(broadcast.next(), planner.round.begun)
        if losses := planner.unannounced_losses:
            order = replace(order, validated=losses)
        broadcast.send_order(order)
        text = f"step {context.step}: not all members reported their stage's average"
        context.timeouts.start(context.now, ("prepared",), "prepared", text, 3)
        return self.name

    def consider(self) -> LeaderPhase:
        """Propose a view change if one is due: dead members leave the view at once."""
        context = self._context
        slot = self._slot
        if slot.halts:
            return self._break_off("the run is being stopped")
        if not context.has_quorum:
            slot.pause(PauseReason.NO_QUORUM, context.why_no_quorum())
            return self.name
        slot.resume()
        return LeaderPhase.VOTE if slot.propose_view_change(averaging=True) else self.name

    def requested(self) -> LeaderPhase:
        """Consider a request to join, move or leave, if the average can resume after the change of view.

        So newcomers need not wait for a long average. That happens at most once per shortest timeout, so that the
        average still gets to commit.
        """
        context = self._context
        if self._slot.saves_for_leaver:
            return self._break_off("a stage's last replica has to be saved")
        if not self._slot.averaging.can_resume or context.now < self._looked_at + context.setup.min_timeout_s:
            return self.name
        self._looked_at = context.now
        if context.has_quorum and self._slot.propose_view_change(averaging=False):
            return LeaderPhase.VOTE
        return self.name

    def peers_changed(self, lost: list[str]) -> LeaderPhase:
        """Break off if a member is lost."""
        if not lost:
            return self.consider()
        self._slot.exclude_unreachable()
        return self._break_off(f"{self._context.names(lost)} cannot be reached")

    def work_dropped(self, peer: str, key: tuple[Purpose, int] | None) -> LeaderPhase:
        """Break off if a member of the average has discarded all its work (`key` is None), or is excluded."""
        members = self._slot.averaging.members
        reports = self._slot.member_reports
        if key is None and peer in members:
            reports.attempts.forget(peer)
            reports.counted.forget(peer)
        elif members.isdisjoint(reports.excluded):
            return self.name
        return self._break_off(f"the values of {self._context.name(peer)} are not finite")

    def averaging_advances(self, sender: str, message: ReportUpdate) -> None:
        """Extend the timeout while slices still arrive, so that a large stage on a slow link gets its time."""
        if self._slot.averaging.advances(sender, (message.slot, message.ballot, message.averaging)):
            self._context.timeouts.restart(self._context.now, ("prepared",))

    def ready_to_commit(self, sender: str, message: ReadyToCommit) -> LeaderPhase:
        """Propose the commit when all are ready and agree."""
        context = self._context
        averaging = self._slot.averaging
        if not averaging.is_current(sender, message):
            return self.name
        if message.sum_of_squares < 0 and context.trust.may_lie(sender):
            return self.not_ready(sender, message, "it reports a negative sum of squares")
        if message.sum_of_squares < 0:
            context.ignore("a negative sum of squares")
            return self.name
        if sender not in averaging.reports:
            context.timeouts.restart(context.now, ("prepared",))
        if not averaging.add(sender, message):
            return self.name
        return self._conclude()

    def _conclude(self) -> LeaderPhase:
        """Act on the `AveragingOutcome`, now that all members have reported.

        Normally the reports agree, and the commit is proposed, or a rollback if its loss is a spike. *Dissenters*,
        whose parameters differ from a majority of their stage, are excluded. A stage without such a majority is
        *disputed*; see `_settle`. Any other mismatch leads to another try, without the `contradicting` members, or
        fails the run.
        """
        context = self._context
        averaging = self._slot.averaging
        context.timeouts.done(context.now, ("prepared",), 3)
        planner = self._slot.planner
        outcome = averaging.outcome(
            planner.validated,
            closing=planner.closing,
            step_losses=planner.round.losses,
            held_out=planner.validated_tally,
        )
        if outcome.decision is not None:
            self._slot.proposal = after_spike(context, outcome.decision.record) or outcome.decision
            self._slot.broadcast.averages = {
                peer: report.signed for peer, report in averaging.reports.items() if report.signed
            }
            return LeaderPhase.VOTE
        averaging.give_up()
        if outcome.dissenters:
            return self._exclude_dissenters(outcome.dissenters)
        if outcome.disputed:
            return self._settle(outcome)
        # Nobody is proven wrong, so minor faults are excused for the rest of this round.
        if outcome.fault is None:
            context.faults.excuse_round()
        for peer, how in outcome.contradicting.items():
            self._slot.exclude(peer, how, outcome.fault or Fault.EXCLUDED)
        if outcome.fatal:
            self._fail(outcome)
            return self.name
        return self._break_off(outcome.error)

    def _settle(self, outcome: AveragingOutcome) -> LeaderPhase:
        """Handle replicas with different parameters and no majority: return to where they agreed, or else believe one.

        Without such a rollback, the replicas that are not believed fetch the parameters again, or the run ends if
        `train.on_stage_lost=stop`. If voters may lie, neither happens, since a liar would gain from both.
        """
        context = self._context
        slot = self._slot
        reports = self._slot.averaging.reports
        rollback = agreed_rollback(context, reports)
        if (
            rollback is None
            and context.setup.train.on_stage_lost is LostStagePolicy.STOP
            and not context.view.tolerated
        ):
            context.fail(f"{outcome.error}, so the right ones are lost, and train.on_stage_lost=stop ends the run")
            return self.name
        context.notify(ParametersDisputed(context.step, outcome.error, rollback.step if rollback is not None else None))
        if rollback is not None:
            slot.proposal = rollback
            return LeaderPhase.VOTE
        for peer in outcome.contradicting:
            slot.exclude(peer, "it contradicts another replica of its stage")
            if slot.member_reports.stage_of(peer) in outcome.disputed and not context.view.tolerated:
                context.send(peer, StateMismatch(context.step, reports[peer].parameter_hash))
        return self._break_off(outcome.error)

    def not_ready(self, sender: str, message: ReadyToCommit, wrong: str) -> LeaderPhase:
        """Average again without the sender."""
        if not self._slot.averaging.is_current(sender, message):
            return self.name
        self._slot.exclude(sender, wrong)
        return self._break_off(f"{self._context.name(sender)} cannot take part")

    def _fail(self, outcome: AveragingOutcome) -> None:
        context = self._context
        if outcome.diverged:
            context.fail_diverged(outcome.error)
        else:
            context.fail(f"step {context.step} was not committed: {outcome.error}")

    def _exclude_dissenters(self, hashes: dict[str, str]) -> LeaderPhase:
        """Continue without members whose parameters differ from the rest of their stage; they fetch the right ones."""
        context = self._context
        for peer, parameter_hash in hashes.items():
            self._slot.exclude(peer, "it holds other parameters than the rest of its stage")
            context.send(peer, StateMismatch(context.step, parameter_hash))
        return self._break_off(f"{context.names(hashes)} cannot take part")

    def _break_off(self, why: str) -> LeaderPhase:
        """Give up this average, and return to planning from what the members hold."""
        context = self._context
        slot = self._slot
        context.notify(AveragingRestarted(context.step, why))
        context.timeouts.cancel(("prepared",))
        slot.averaging.stop()
        slot.planner.planned = False
        return LeaderPhase.WORK
