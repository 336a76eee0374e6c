"""The phases of leading a slot, in any kind of round. A method handles each event and returns the next phase.

`leader.py` has the diagram of the phases. `BaseWorkPhase` and `BaseAveragePhase` have what all kinds of round share,
and `exact_phases.py` completes them for ordinary steps. `return self.name` means that the phase goes on.
"""

from __future__ import annotations

import enum
import math
from abc import ABC, abstractmethod
from dataclasses import replace
from typing import ClassVar

from actors.run_events.planning import AveragingRestarted, MembersReadmitted, ParametersDisputed
from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.leader_messages import AveragingStalled, ReadyToCommit, ReportUpdate
from actors.steps.consensus.messages import Promise
from actors.steps.pipeline.messages import MicrobatchDone, MicrobatchLate
from actors.steps.recovery.checkpoint_messages import Halted, Validated
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.recovery.deadlines import load_allowance_s
from actors.steps.recovery.rollback import (
    OrderedRollback,
    after_spike,
    agreed_rollback,
    lost_stages,
    without_bad_microbatch,
)
from actors.steps.recovery.transfer_messages import StateMismatch
from actors.steps.rounds.averages import AveragingOutcome
from actors.steps.rounds.led_slot import LedSlot, PauseReason
from actors.steps.rounds.slot_halts import slot_halts
from actors.steps.shared.checkpoint_rules import beats_kept
from actors.steps.shared.faults import Fault
from actors.steps.shared.founders import founders_among
from actors.steps.shared.shard_jobs import Purpose
from sharding.train_config import LostStagePolicy


class LeaderPhase(enum.Enum):
    """What the leader of a slot waits for."""

    IDLE = "idle"
    """Nothing: this participant does not lead."""
    GATHER = "gather"
    """Promises of a quorum, with a report of what each member holds (Paxos phase 1)."""
    WORK = "work"
    """It waits until every stage has counted every microbatch."""
    AVERAGE = "average"
    """It waits until the replicas of every stage have averaged, and hold what would be committed."""
    VOTE = "vote"
    """It waits until a quorum accepts the proposed decision (Paxos phase 2)."""


class Phase:
    """A phase that ignores all events. Subclasses handle those that matter to them.

    Args:
        slot: what the leader knows and has ordered in this slot.
    """

    name: ClassVar[LeaderPhase]

    def __init__(self, slot: LedSlot) -> None:
        self._slot = slot
        self._context = slot.context

    def enter(self) -> LeaderPhase:
        """Begin the phase; returns another one if it is over at once."""
        return self.name

    def consider(self) -> LeaderPhase:
        """Something outside of the slot's messages has changed: look again at what is due."""
        return self.name

    def consider_soon(self) -> LeaderPhase:
        """Do what `consider` does, for frequent changes. A subclass may wait, and handle a burst of them at once."""
        return self.consider()

    def requested(self) -> LeaderPhase:
        """A participant asks for a vote, for a stage, or to leave."""
        return self.name

    def promise(self, sender: str, message: Promise) -> LeaderPhase:
        """A member has promised to follow this leader, and reports what it holds."""
        return self.name

    def report(self, sender: str, report: MemberReport) -> LeaderPhase:
        """A voter reports what it holds."""
        return self.name

    def peers_changed(self, lost: list[str]) -> LeaderPhase:
        """Peers came or went; `lost`: members that had reported and cannot be reached."""
        return self.name

    def microbatch_done(self, message: MicrobatchDone) -> LeaderPhase:
        """A microbatch has passed forward and backward through all stages."""
        return self.name

    def microbatch_late(self, message: MicrobatchLate) -> LeaderPhase:
        """A microbatch did not come back from a participant in time."""
        return self.name

    def microbatch_returned(self, sender: str, message: MicrobatchDone) -> LeaderPhase:
        """A member says that a microbatch is done."""
        return self.name

    def microbatch_overdue(self, sender: str, message: MicrobatchLate) -> LeaderPhase:
        """A member says that a microbatch is late."""
        return self.name

    def work_dropped(self, peer: str, key: tuple[Purpose, int] | None) -> LeaderPhase:
        """A member's values were not finite. That has cost the microbatch `key`, or with None all its work."""
        self._context.plan.interrupted.add(peer)  # the next plan begins its microbatches again
        return self.name

    def values_refused(self, witness: str, peer: str, key: tuple[Purpose, int], *, is_confirmed: bool) -> LeaderPhase:
        """A contributor says that a neighbour's values were not finite, which has cost the microbatch `key`."""
        return self.work_dropped(peer, key)

    def ready_to_commit(self, sender: str, message: ReadyToCommit) -> LeaderPhase:
        """A participant holds its stage's average."""
        return self.name

    def not_ready(self, sender: str, message: ReadyToCommit, wrong: str) -> LeaderPhase:
        """A participant reports something about its average that cannot be true."""
        return self.name

    def averaging_advances(self, sender: str, message: ReportUpdate) -> None:
        """A participant still receives parts of the average."""

    def averaging_stalled(self, sender: str, message: AveragingStalled) -> LeaderPhase:
        """A participant misses parts of the average."""
        return self.name

    def timeout(self, timer: str, text: str) -> LeaderPhase:
        """A timer has expired; `text` says what was awaited."""
        return self.consider()


class Idle(Phase):
    """Another member leads, or none."""

    name = LeaderPhase.IDLE


class VotePhase(Phase):
    """Paxos phase 2: Accept is sent, and repeated with every heartbeat. Only a decision or another leader ends it."""

    name = LeaderPhase.VOTE

    def enter(self) -> LeaderPhase:
        """Send the proposal to the voters."""
        context = self._context
        slot = self._slot
        assert slot.proposal is not None
        context.timeouts.cancel(("done",))
        context.timeouts.cancel(("prepared",))
        slot.broadcast.next()
        slot.broadcast.ask_for_votes(slot.proposal)
        return self.name


# The leader's phase of work in any round: changes of view, pauses, and waits for a checkpoint.


START_TIMEOUTS = 6.0
"""The first step waits for members that build their stage for this many minimum timeouts."""
DONE_DEPTH = 4
"""The leader waits this many times as long for a microbatch as a hop does, so that the hops report a fault first."""


class BaseWorkPhase(Phase, ABC):
    """The leader knows what members hold, and plans what is missing."""

    name = LeaderPhase.WORK

    def __init__(self, slot: LedSlot, saver: CheckpointSaver) -> None:
        super().__init__(slot)
        self._checkpoint_saver = saver
        self._validated_at: float | None = None
        """When this leader began to wait for the checkpoint of the commit that it has validated."""
        self._saving_since = math.inf
        """When this leader began to wait for the checkpoint of `before_retry`."""
        self._halts = slot_halts(slot, saver)
        self._ordered_rollback = OrderedRollback(slot.context)

    def enter(self) -> LeaderPhase:
        """Plan. A leader that gathers changes puts that off by one event, in which the commit is sent."""
        context = self._context
        if context.mesh.rules.change_window and context.now == context.times.decided_at:
            context.timeouts.after(context.now, ("changes",), 0.0, "")
            return self.name
        return self.consider()

    def consider(self) -> LeaderPhase:
        """Propose a view change if one is due; else pause if a stage cannot be served; else plan or average."""
        context = self._context
        slot = self._slot
        if context.timeouts.is_running(("changes",)):
            context.timeouts.cancel(("changes",))
            slot.review_exclusions()
        if not context.has_quorum:
            slot.pause(PauseReason.NO_QUORUM, context.why_no_quorum())
            return self.name
        if slot.halts:
            return self._halt()
        if self._halts.saves_first():
            return self.name
        if slot.propose_view_change(averaging=False):
            return LeaderPhase.VOTE
        if self._halts.halts():
            return self.name
        if slot.saves_for_leaver:
            slot.saving_ends_by = min(slot.saving_ends_by, context.now + self._save_limit_s())
            if all(request.wants_checkpoint for request in slot.admission_queue.urgent.values()):
                self._checkpoint_saver.order(slot.member_reports.workers())
            self._pause_for_save()
            return self.name
        reports = slot.member_reports
        if readmitted := reports.readmit():
            slot.planner.planned = False
            slot.exclude_unreachable()
            context.notify(MembersReadmitted(context.step, context.names(readmitted)))
        for peer in reports.with_other_config() if context.view.tolerated else ():
            slot.exclude(peer, "it was started with another run config")
        missing = reports.missing_stages()
        if wrong := reports.config_error():
            context.fail(wrong)
            return self.name
        if failure := slot.lost_stage.unusable_checkpoint(missing, reports):
            context.fail(failure.reason, damaged_checkpoint=failure.damaged_checkpoint)
            return self.name
        ordered = self._ordered_rollback.proposal(reports, slot.admission_queue)
        if isinstance(ordered, Decision):
            slot.proposal = ordered
            return LeaderPhase.VOTE
        if ordered is not None and not missing:  # a further step would only be given up
            slot.pause(PauseReason.STARTING, silent=True)
            return self.name
        if (context.step == context.setup.first_commit or (not missing and self._reloads())) and self._still_building():
            slot.pause(PauseReason.STARTING, silent=True)
            context.timeouts.after(context.now, ("start",), context.setup.min_timeout_s, "")
            return self.name
        if missing:
            return self._missing(missing)
        if (skip := without_bad_microbatch(context)) is not None:
            slot.proposal = skip
            return LeaderPhase.VOTE
        if context.failed or self._saves_before_retry():
            return self.name
        if not reports.origins():
            slot.pause(PauseReason.NO_CORPUS, "no reachable participant has the run's corpus and tokenizer")
            return self.name
        if not reports.has_route:
            slot.pause(PauseReason.NO_ROUTE, "members cannot reach each other, so no route passes through all stages")
            return self.name
        if stages := ", ".join(map(str, self._awaited_stages())):
            slot.pause(PauseReason.NO_CARD, f"stage {stages} has no GPU, and is too large for its holders' processors")
            context.timeouts.after(context.now, ("start",), context.setup.min_timeout_s, "")
            return self.name
        if not context.has_rows:
            if slot.paused is not None and slot.paused.reason.is_fault:
                slot.resume()  # users hear that the fault is over
            slot.pause(PauseReason.AWAITING_ROWS, silent=True)
            return self.name
        slot.resume()
        return self._advance()

    def _awaited_stages(self) -> list[int]:
        """Return the stages that need a GPU before anything can be done."""
        return []

    def _halt(self) -> LeaderPhase:
        """Decide nothing more, so that the checkpoint of the newest commit is the last one."""
        context = self._context
        reports = self._slot.member_reports
        self._slot.pause(PauseReason.STOPPING, silent=True)
        message = Halted(context.decision.slot, tuple(lost_stages(context, reports, reports.missing_stages())))
        for peer in sorted(context.peers.stopping & context.peers.reachable):
            context.send(peer, message)
        if context.orders_checkpoints and not reports.missing_stages():
            self._checkpoint_saver.order_if_interrupted(reports.workers())
        return self.name

    def _saves_before_retry(self) -> bool:
        """Pause for a checkpoint before a step that has cost shards their state, as it may now cost the last ones."""
        context = self._context
        saver = self._checkpoint_saver
        if context.step not in context.saved.before_retry or saver.settled:
            return False
        self._saving_since = min(self._saving_since, context.now)
        if context.now >= self._saving_since + self._save_limit_s():
            return False
        saver.order(self._slot.member_reports.workers())
        self._pause_for_save()
        return True

    def _pause_for_save(self) -> None:
        context = self._context
        self._slot.pause(PauseReason.SAVING, silent=True)
        context.timeouts.after(context.now, ("saving",), context.setup.heartbeat_s, "")

    def _reloads(self) -> bool:
        """Whether the step begins from a checkpoint. An early plan would use only the first replica to load."""
        context = self._context
        _, resumed_at = context.decision.resumed_from or (None, None)
        return resumed_at == context.step and not context.plan.routes

    def _still_building(self) -> bool:
        """Whether to keep waiting for reachable members that have not reported their stage as built."""
        context = self._context
        reports = self._slot.member_reports
        built = {*reports.workers(), *reports.excluded}
        building = any(
            member.peer_id in context.peers.reachable and member.peer_id not in built for member in context.view.members
        )
        patience_s = START_TIMEOUTS * context.setup.min_timeout_s + load_allowance_s(context)
        return building and context.now - context.times.decided_at < patience_s

    def _missing(self, stages: list[int]) -> LeaderPhase:
        """Wait for members that may hold these stages; if none can, the run's policy for lost stages decides."""
        slot = self._slot
        result = slot.lost_stage.apply_policy(stages, slot.member_reports, slot.admission_queue)
        if isinstance(result, Decision):
            slot.proposal = result
            return LeaderPhase.VOTE
        if not self._context.failed:
            slot.pause(PauseReason.STAGE_MISSING, result.reason + self._while_loading(stages))
        return self.name

    def _while_loading(self, stages: list[int]) -> str:
        """Return the usual cause of a pause at the start of a fine-tuning: a large model loads for up to hours."""
        context = self._context
        reachable_stages = {
            member.stage for member in context.view.members if member.peer_id in context.peers.reachable
        }
        is_start = context.step == context.setup.first_commit and context.setup.model.is_pretrained
        return (
            "; its members may still be getting the model's weights"
            if is_start and reachable_stages >= set(stages)
            else ""
        )

    @abstractmethod
    def _advance(self) -> LeaderPhase:
        """All stages are served: plan what is due, or average."""

    def _best_is_saved(self) -> bool:
        """Whether the step need not wait for the checkpoint with the best loss so far, or for the last, which names it.

        Without the wait, a later checkpoint could take the place of the best one before that is complete.
        """
        context = self._context
        setup = self._context.setup
        planner = self._slot.planner
        if not (setup.train.tracks_best and planner.validated) or context.step <= setup.first_commit:
            return True
        loss = sum(planner.validated) / len(planner.validated)
        if not (planner.closing or beats_kept(context, loss)):
            return True
        if self._validated_at is None or not context.timeouts.is_running(("saving",)):
            context.send_members(Validated(context.step_id, loss))
        if self._validated_at is None:
            self._validated_at = context.now
        saver = self._checkpoint_saver
        if setup.checkpoint.is_on_nodes:
            saver.order_if_interrupted(self._slot.member_reports.workers())
        if context.absence.insists_on_checkpoints:
            is_over = saver.order(self._slot.member_reports.workers())
        else:
            is_over = saver.settled
        if is_over or context.now >= self._validated_at + self._save_limit_s():
            return True
        context.timeouts.done(context.now, ("done",), DONE_DEPTH)
        if not context.timeouts.is_running(("saving",)):
            context.timeouts.after(context.now, ("saving",), setup.heartbeat_s, "")
        return False

    def _save_limit_s(self) -> float:
        writers = founders_among(self._context, self._slot.member_reports.workers())
        return self._checkpoint_saver.limit_s(self._context.speeds.uplinks(writers))

    def promise(self, sender: str, message: Promise) -> LeaderPhase:
        """Treat a promise that comes after the election as a report."""
        if not self._context.view.is_admitted(sender, message.report.generation):
            return self.name
        return self.report(sender, message.report)

    def peers_changed(self, lost: list[str]) -> LeaderPhase:
        """Plan again without those that are lost."""
        if lost:
            self._slot.planner.planned = False
        if not self._context.mesh.rules.change_window:
            self._slot.review_exclusions()
        return self.consider_soon()

    def consider_soon(self) -> LeaderPhase:
        """Check what is due: at once, or once for all the changes within `MeshRules.change_window`."""
        context = self._context
        window_s = context.mesh.rules.change_window * context.setup.heartbeat_s
        if not window_s:
            return self.consider()
        if not context.timeouts.is_running(("changes",)):
            context.timeouts.after(context.now, ("changes",), window_s, "")
        return self.name

    def requested(self) -> LeaderPhase:
        """Check what is due, since a request to join, move or leave may call for a change of view."""
        return self.consider_soon()

    @property
    def _is_settled(self) -> bool:
        """Whether no check by `consider_soon` is pending."""
        return not self._context.timeouts.is_running(("changes",))

    def work_dropped(self, peer: str, key: tuple[Purpose, int] | None) -> LeaderPhase:
        """Plan the dropped work again, without waiting for a timeout."""
        self._slot.planner.dropped(peer, key, self._slot.broadcast.number + 1)
        return self.consider_soon()

    def timeout(self, timer: str, text: str) -> LeaderPhase:
        """Look again at what is due."""
        if timer == "changes":
            self._slot.review_exclusions()
        return self.consider()


# The replicas of each stage average; when all are ready, the commit is proposed.


class BaseAveragePhase(Phase):
    """One averaging round. A round that cannot end is broken off, and planning begins again from what is held."""

    name = LeaderPhase.AVERAGE

    def __init__(self, slot: LedSlot) -> None:
        super().__init__(slot)
        self._looked_at = self._context.now
        """When newcomers last had their turn."""

    def enter(self) -> LeaderPhase:
        """Order the replicas to average."""
        context = self._context
        broadcast = self._slot.broadcast
        context.timeouts.done(context.now, ("done",), 4)
        planner = self._slot.planner
        order = self._slot.averaging.begin(broadcast.next(), planner.round.begun)
        broadcast.send_order(replace(order, validated=losses) if (losses := planner.unannounced_losses) else order)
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
        """Newcomers need not wait for a long average that outlasts their decision. Rare turns let it commit."""
        context = self._context
        if self._slot.saves_for_leaver:
            return self._break_off("a stage's last replica has to be saved")
        if not self._slot.averaging.can_resume or context.now < self._looked_at + context.setup.min_timeout_s:
            return self.name
        self._looked_at = context.now
        return LeaderPhase.VOTE if context.has_quorum and self._slot.propose_view_change(averaging=False) else self.name

    def peers_changed(self, lost: list[str]) -> LeaderPhase:
        """Break off if a member is lost."""
        if not lost:
            return self.consider()
        self._slot.exclude_unreachable()
        return self._break_off(f"{self._context.names(lost)} cannot be reached")

    def work_dropped(self, peer: str, key: tuple[Purpose, int] | None) -> LeaderPhase:
        """Break off if a member of the round has no part any more, or is excluded."""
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
        """Propose the commit if the reports agree; else average again."""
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
        if outcome.fault is None:
            context.faults.excuse_round()
        for peer, how in outcome.contradicting.items():
            self._slot.exclude(peer, how, outcome.fault or Fault.EXCLUDED)
        if outcome.fatal:
            self._fail(outcome)
            return self.name
        return self._break_off(outcome.error)

    def _settle(self, outcome: AveragingOutcome) -> LeaderPhase:
        """Replicas have different parameters, and no majority: go back to where they agreed, or else believe one.

        If voters may lie, the others keep their parameters and the run does not stop: a liar would gain from both.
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
