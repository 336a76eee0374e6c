"""The leader's work phase in any kind of round: it decides whether the step can go on, and what has to come first.

The leader is in this phase from its election until the microbatches are counted. After every change, `consider` goes
through the obstacles in order: no quorum, a stop, a change of view, a missing stage, a checkpoint that has to come
first. Each leads to a pause, a proposal or a failure. If there is none, the subclass's `_advance` plans microbatches or
begins the average. Each method returns the next phase, so `return self.name` means that this one goes on.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod

from actors.run_events.planning import MembersReadmitted
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.messages import Promise
from actors.steps.recovery.checkpoint_messages import Halted, Validated
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.recovery.deadlines import load_allowance_s
from actors.steps.recovery.ordered_rollback import ordered_rollback
from actors.steps.recovery.rollback import lost_stages
from actors.steps.recovery.sample_skips import without_bad_microbatch
from actors.steps.rounds.led_slot import LedSlot, PauseReason
from actors.steps.rounds.phases import LeaderPhase, Phase
from actors.steps.rounds.slot_halts import slot_halts
from actors.steps.shared.best_step_rules import beats_kept
from actors.steps.shared.founders import founders_among
from actors.steps.shared.shard_jobs import Purpose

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
        self._ordered_rollback = ordered_rollback(slot.context)

    def enter(self) -> LeaderPhase:
        """Plan. A leader that gathers changes puts that off by one event, in which the commit is sent."""
        context = self._context
        if context.mesh.rules.change_window and context.now == context.times.decided_at:
            context.timeouts.after(context.now, ("changes",), 0.0, "")
            return self.name
        return self.consider()

    def consider(self) -> LeaderPhase:
        """Go through the obstacles to the step, and act on the first one. If there is none, plan or average.

        The order matters. A change of view comes before the stages are checked, since it may admit the replica that a
        stage lacks. Excluded members are taken back before a stage counts as missing.
        """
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
        # `_halts` pauses only in a club, for members that are being switched off.
        if self._halts.saves_first():
            return self.name
        if slot.propose_view_change(averaging=False):
            return LeaderPhase.VOTE
        if self._halts.halts():
            return self.name
        # The last replica of a stage is about to lose its node, so its state is saved before anything else.
        if slot.saves_for_leaver:
            slot.saving_ends_by = min(slot.saving_ends_by, context.now + self._save_limit_s())
            if all(request.wants_checkpoint for request in slot.admission_queue.urgent.values()):
                self._checkpoint_saver.order(slot.member_reports.workers())
            self._pause_for_save()
            return self.name
        reports = slot.member_reports
        # The view stays as it is. Find out which members can work, and whether the run can begin with them.
        if readmitted := reports.readmit():
            slot.planner.planned = False
            slot.exclude_unreachable()
            context.notify(MembersReadmitted(context.step, context.names(readmitted)))
        if context.view.tolerated:
            for peer in reports.with_other_config():
                slot.exclude(peer, "it was started with another run config")
        missing = reports.missing_stages()
        if wrong := reports.config_error():
            context.fail(wrong)
            return self.name
        if failure := slot.lost_stage.unusable_checkpoint(missing, reports):
            context.fail(failure.reason, damaged_checkpoint=failure.damaged_checkpoint)
            return self.name
        # The run may have been ordered back to a checkpoint. That is a `Decision` as soon as it is possible.
        ordered = self._ordered_rollback.proposal(reports, slot.admission_queue)
        if isinstance(ordered, Decision):
            slot.proposal = ordered
            return LeaderPhase.VOTE
        if ordered is not None and not missing:  # a further step would only be given up
            slot.pause(PauseReason.STARTING, silent=True)
            return self.name
        # At the start, or after a rollback, wait for all replicas to load, so that the first plan uses them all.
        is_loading = context.step == context.setup.first_commit or (not missing and self._reloads())
        if is_loading and self._still_building():
            slot.pause(PauseReason.STARTING, silent=True)
            context.timeouts.after(context.now, ("start",), context.setup.min_timeout_s, "")
            return self.name
        if missing:
            return self._missing(missing)
        # All stages are served. Samples that give values which are not finite are skipped by a decision.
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
        # A live source has yet to deliver the step's samples.
        if not context.has_rows:
            if slot.paused is not None and slot.paused.reason.is_fault:
                slot.resume()  # users hear that the fault is over
            slot.pause(PauseReason.AWAITING_ROWS, silent=True)
            return self.name
        slot.resume()
        return self._advance()

    def _awaited_stages(self) -> list[int]:
        """Return the stages that need a GPU before anything can be done. Only an open run has any."""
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
        """Pause for a checkpoint before a step is tried again whose exception has cost shards their state.

        The retry may cost the last replicas theirs. Return whether the step has to wait.
        """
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
        if is_start and reachable_stages >= set(stages):
            return "; its members may still be getting the model's weights"
        return ""

    @abstractmethod
    def _advance(self) -> LeaderPhase:
        """Plan what is due, or begin to average. It is called only if all stages are served."""

    def _best_is_saved(self) -> bool:
        """Whether the step may go on, in a run that keeps the checkpoint with the best validation loss.

        If this step's loss is the best so far, the step waits for the checkpoint of its commit. Otherwise a later
        checkpoint could take the place of the best one before that is complete. The closing step waits, too, since the
        last checkpoint names the best one. The writers learn the loss from `Validated`.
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
