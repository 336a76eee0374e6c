"""Plan microbatches until every stage has counted each of them. View changes are proposed as soon as they are due."""

from __future__ import annotations

from actors.run_events.planning import MembersReadmitted, NoMicrobatchDone
from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.messages import Promise
from actors.steps.core.best_rules import beats_kept
from actors.steps.core.shard_jobs import Purpose
from actors.steps.durability.checkpoint_saver import CheckpointSaver
from actors.steps.durability.last_save import LAST_SAVE_TIMEOUTS as LAST_SAVE_TIMEOUTS  # a release had it here
from actors.steps.durability.last_save import last_save_s
from actors.steps.durability.messages import Halted, Validated
from actors.steps.leadership.leader_phase import LeaderPhase, Phase
from actors.steps.leadership.led_slot import LedSlot, PauseReason
from actors.steps.leadership.switch_offs import SwitchOffs
from actors.steps.pipeline.messages import MicrobatchDone, MicrobatchLate
from actors.steps.view_change.rollback import lost_stages
from actors.steps.view_change.view_change import lets_leave

START_TIMEOUTS = 6.0
"""The first step waits for members that build their stage for this many minimum timeouts."""
DONE_DEPTH = 4
"""The leader waits this many times as long for a microbatch as a hop does, so that the hops report a fault first."""
CHANGES_HEARTBEATS = 0.1
"""Changes within this share of a heartbeat lead to one plan. With less, a large mesh's reports pile up."""


class WorkPhase(Phase):
    """The leader knows what members hold, and plans what is missing."""

    name = LeaderPhase.WORK

    def __init__(self, slot: LedSlot, saver: CheckpointSaver) -> None:
        super().__init__(slot)
        self._checkpoint_saver = saver
        self._validated_at: float | None = None
        """When this leader began to wait for the checkpoint of the commit that it has validated."""
        self._switch_offs = SwitchOffs(slot, saver)

    def enter(self) -> LeaderPhase:
        """Plan. In a large mesh that takes long, so it is put off by one event, in which the commit is sent."""
        context = self._context
        if context.is_large and context.now == context.times.decided_at:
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
        if self._switch_offs.saves_first():
            return self.name
        if slot.propose_view_change(averaging=False):
            return LeaderPhase.VOTE
        if self._switch_offs.halts():
            return self.name
        reports = slot.member_reports
        if back := reports.readmit():
            slot.planner.planned = False
            slot.exclude_unreachable()
            context.notify(MembersReadmitted(context.step, context.names(back)))
        for peer in reports.with_other_config() if context.view.tolerated else ():
            slot.exclude(peer, "it was started with another run config")
        missing = reports.missing_stages()
        if wrong := reports.config_error():
            context.fail(wrong)
            return self.name
        if failure := slot.lost_stage.unusable_checkpoint(missing, reports):
            context.fail(failure.reason, damaged_checkpoint=failure.damaged_checkpoint)
            return self.name
        if (context.step == context.setup.first_commit or (not missing and self._reloads())) and self._still_building():
            slot.pause(PauseReason.STARTING, silent=True)
            context.timeouts.after(context.now, ("start",), context.setup.min_timeout_s, "")
            return self.name
        if missing:
            return self._missing(missing)
        if not reports.origins():
            slot.pause(PauseReason.NO_CORPUS, "no reachable participant has the run's corpus and tokenizer")
            return self.name
        if not reports.has_route:
            slot.pause(PauseReason.NO_ROUTE, "members cannot reach each other, so no route passes through all stages")
            return self.name
        slot.resume()
        return self._advance()

    def _halt(self) -> LeaderPhase:
        """Decide nothing more, so that the checkpoint of the newest commit is the last one."""
        context = self._context
        reports = self._slot.member_reports
        self._slot.pause(PauseReason.STOPPING, silent=True)
        message = Halted(context.decision.slot, tuple(lost_stages(context, reports, reports.missing_stages())))
        for peer in sorted(context.peers.stopping & context.peers.reachable):
            context.send(peer, message)
        if context.setup.orders_checkpoints and not reports.missing_stages():
            self._checkpoint_saver.order_if_interrupted(reports.workers())
        return self.name

    def _reloads(self) -> bool:
        """Whether the step begins from a checkpoint. An early plan would use only the first replica to load."""
        context = self._context
        _, resumed_at = context.decision.resumed_from or (None, None)
        return resumed_at == context.step and not context.plan.routes

    def _still_building(self) -> bool:
        context = self._context
        reports = self._slot.member_reports
        built = {*reports.workers(), *reports.excluded}
        building = any(m.peer_id in context.peers.reachable and m.peer_id not in built for m in context.view.members)
        return building and context.now - context.times.decided_at < START_TIMEOUTS * context.setup.min_timeout_s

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
        here = {one.stage for one in context.view.members if one.peer_id in context.peers.reachable}
        is_start = context.step == context.setup.first_commit and context.setup.model.is_pretrained
        return "; its members may still be getting the model's weights" if is_start and here >= set(stages) else ""

    def _advance(self) -> LeaderPhase:
        """Plan what is missing; average when nothing is."""
        context = self._context
        slot = self._slot
        if slot.paused is not None or not context.setup.trains:
            return self.name
        planner = slot.planner
        broadcast = slot.broadcast
        if (seconds := planner.round.absence_s()) > 0:
            context.timeouts.after(context.now, ("absence",), seconds, "")
            return self.name
        planner.reset_double_counts(broadcast.number + 1)
        left = planner.remaining()
        if not left and not self._round_continues():
            left = planner.repeats()
        elif not left and not slot.member_reports.resetting:
            slot.disruptions.begin_step()
            left = planner.begin_step()
        if not left and not slot.member_reports.resetting:
            is_saved = self._best_is_saved() and (not planner.closing or self._last_is_saved())
            return LeaderPhase.AVERAGE if is_saved else self.name
        if not planner.planned:
            broadcast.send_order(planner.plan(broadcast.next(), left))
            text = f"step {planner.step}: no microbatch came through"
            context.timeouts.start(context.now, ("done",), "done", text, DONE_DEPTH, times=planner.timeout_factor)
        return self.name

    def _round_continues(self) -> bool:
        """Whether another local step follows. A stop does not wait for more.

        Nor does a member that could leave, except in a large round, which would then always end after one step.
        """
        context = self._context
        slot = self._slot
        progress = slot.planner.round
        if progress.begun >= progress.length or context.peers.stopping or progress.is_repeating or progress.is_full():
            return False
        if self._switch_offs.going:
            return False
        return context.outlasts_losses or not lets_leave(context, slot.admission_queue, slot.member_reports)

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
        can_order = setup.orders_checkpoints and setup.checkpoint_interval > 0
        is_over = saver.order(self._slot.member_reports.workers()) if can_order else saver.settled
        if is_over or context.now >= self._validated_at + self._save_limit_s():
            return True
        context.timeouts.done(context.now, ("done",), DONE_DEPTH)
        if not context.timeouts.is_running(("saving",)):
            context.timeouts.after(context.now, ("saving",), setup.heartbeat_s, "")
        return False

    def _save_limit_s(self) -> float:
        setup = self._context.setup
        uplinks = self._context.speeds.uplinks(self._slot.member_reports.workers())
        return last_save_s(setup.min_timeout_s, setup.stage_bytes, uplinks)

    def _last_is_saved(self) -> bool:
        """Whether the run's last checkpoint is complete, or was awaited for long enough.

        If leaders order checkpoints, as in a club, there is no time limit: members come back, and free their disks.
        """
        context = self._context
        if context.setup.orders_checkpoints and context.setup.checkpoint_interval:
            context.timeouts.after(context.now, ("saving",), context.setup.heartbeat_s, "")
            return self._checkpoint_saver.order(self._slot.member_reports.workers())
        left = context.times.decided_at + self._save_limit_s() - context.now
        if self._checkpoint_saver.settled or left <= 0 or context.step <= context.setup.first_commit:
            return True
        context.timeouts.after(context.now, ("saving",), left, "")
        return False

    def promise(self, sender: str, message: Promise) -> LeaderPhase:
        """A late promise is a report."""
        if not self._context.view.is_admitted(sender, message.report.generation):
            return self.name
        return self.report(sender, message.report)

    def report(self, sender: str, report: MemberReport) -> LeaderPhase:
        """Plan again if the member holds something else than the leader knew."""
        slot = self._slot
        reports = slot.member_reports
        is_large = self._context.is_large
        known = reports.known_of(sender)
        before = reports.counted.counted.get(sender)
        reports.update(sender, report)
        if not is_large:
            slot.exclude_unreachable()
        after = reports.counted.counted.get(sender)
        # In a large mesh, a report may name microbatches of the plan before the leader hears that they are done.
        has_only_added = is_large and (before or {}).keys() <= (after or {}).keys()
        as_planned = has_only_added and slot.planner.follows_plan(sender, (after or {}).keys() - (before or {}))
        is_same = before == after or (before and after and before.keys() == after.keys())  # a loss may be NaN
        is_out = sender in reports.excluded and sender in self._context.decision.contributors
        if not is_out and (known != reports.known_of(sender) or not (is_same or as_planned)):
            slot.disruptions.count(sender)
        elif slot.paused is None:
            return self.name if slot.planner.is_under_way or not is_large else self.consider_soon()
        slot.planner.planned = False
        return self.consider_soon()

    def peers_changed(self, lost: list[str]) -> LeaderPhase:
        """Plan again without those that are lost."""
        if lost:
            self._slot.planner.planned = False
        if not self._context.is_large:
            self._slot.review_exclusions()
        return self.consider_soon()

    def consider_soon(self) -> LeaderPhase:
        """In a large mesh, look at what is due once for all that changes within a moment, as that takes long."""
        context = self._context
        if not context.is_large:
            return self.consider()
        if not context.timeouts.is_running(("changes",)):
            context.timeouts.after(context.now, ("changes",), CHANGES_HEARTBEATS * context.setup.heartbeat_s, "")
        return self.name

    def requested(self) -> LeaderPhase:
        """A change of view may be due."""
        return self.consider_soon()

    def microbatch_done(self, message: MicrobatchDone) -> LeaderPhase:
        """Average after the last one."""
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

    @property
    def _is_settled(self) -> bool:
        """Whether every change has been looked at."""
        return not self._context.timeouts.is_running(("changes",))

    def _plan_again(self) -> LeaderPhase:
        return self.consider_soon() if self._context.is_large else self._advance()

    def microbatch_late(self, message: MicrobatchLate) -> LeaderPhase:
        """Choose another route for it."""
        self._slot.planner.late(message)
        return self._after_exclusions()

    def work_dropped(self, peer: str, key: tuple[Purpose, int] | None) -> LeaderPhase:
        """Plan it again, without waiting for a timeout."""
        self._slot.planner.dropped(peer, key, self._slot.broadcast.number + 1)
        return self.consider_soon()

    def timeout(self, timer: str, text: str) -> LeaderPhase:
        """When no microbatch comes through, other origins drive what is left. A straggler is avoided earlier."""
        if timer == "straggler":
            self._slot.planner.avoid_straggler()
            return self._after_exclusions()
        if timer == "changes":
            self._slot.review_exclusions()
        if timer != "done":
            return self.consider()
        self._context.notify(NoMicrobatchDone(self._slot.planner.step, text))
        self._slot.planner.stalled()
        self._slot.disruptions.overdue(self._slot.member_reports.workers())
        for peer in list(self._slot.member_reports.resetting):
            self._slot.exclude(peer, "it does not confirm that it has discarded its gradients")
        return self._after_exclusions()

    def _after_exclusions(self) -> LeaderPhase:
        """Plan; if members are excluded, see first whether the step needs them."""
        return self.consider_soon() if self._slot.member_reports.excluded else self._plan_again()
