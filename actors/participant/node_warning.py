"""Handles a warning that this participant's node is about to go, so that no committed step is lost.

The warning comes from Ray draining the node, a cloud's preemption notice or SIGTERM. The participant first asks to
leave, which hands its stage over. If it is still the stage's last replica when time runs short, it saves the stage.

Only a participant that its driver replaces (`is_supervised`) gets here. `ParticipantProcess.warn` calls
`NodeWarning.take` for each warning, and starts `leave_in_time` at the first. The *notice* is the time that the node has
left.
"""

from __future__ import annotations

import asyncio
import contextlib
import math

from actors.interface.spec import stage_bytes
from actors.membership.state.statements import MemberState
from actors.participant.runtime import ParticipantRuntime
from actors.run_events.nodes import NodeEnding
from actors.run_events.run_end import RESTART
from actors.steps.recovery.replaced_stages import replaces_stages
from actors.steps.shared.events import LeaveOverdue
from actors.steps.shared.step_state import StepContext

POLL_INTERVAL_S = 0.25

# The time that is kept for the save: at least half of the notice, and more for a large stage or a slow step.
SAVE_S = 10.0
SAVE_BYTES_PER_S = 200e6

SOONER_S = 2.0
"""A further warning counts if it leaves this much less time. Ray repeats the same one each second."""


class NodeWarning:
    """Tracks the deadline of the warnings that a participant has had. Times are those of its event loop."""

    def __init__(self) -> None:
        self.ends_at = math.inf
        self._halfway_at = math.inf

    def take(self, runtime: ParticipantRuntime, now: float, notice_s: float, why: str) -> bool:
        """Begin to leave, or bring the deadline forward. Return whether the caller has to start `leave_in_time`."""
        is_first = self.ends_at == math.inf
        if now + notice_s < self.ends_at - SOONER_S:
            self.ends_at = now + notice_s
            self._halfway_at = min(self._halfway_at, now + notice_s / 2)
            runtime.log.add(NodeEnding(runtime.spec.name, why, max(0, round(notice_s))))
        if is_first:
            runtime.leave(why)
        return is_first

    def is_time_to_save(self, now: float, save_s: float) -> bool:
        """Whether half of a notice is over, or the rest is needed for a save of this length."""
        return now >= min(self._halfway_at, self.ends_at - save_s)


async def leave_in_time(runtime: ParticipantRuntime, warning: NodeWarning) -> None:
    """Make sure that no committed step is lost when the node ends.

    If nobody else has this stage in time, the run saves its newest commit, and the others wait in place for a newcomer.
    Only if none of them stays, the run stops with a checkpoint, and the driver starts it again.
    """
    clock = asyncio.get_running_loop().time
    can_save = bool(runtime.spec.checkpoint.url) or runtime.spec.copies_snapshots
    saving: asyncio.Task[None] | None = None
    try:
        while runtime.log.ended_at is None:
            is_overdue = warning.is_time_to_save(clock(), _save_s(runtime))
            if is_overdue and can_save and _is_last_replica(runtime):
                if not _others_can_wait(runtime):
                    if runtime.spec.checkpoint.url:
                        runtime.stop(RESTART, save=True)
                    return
                saving = saving or asyncio.create_task(_save_stage(runtime, warning))
                if saving.done():
                    saving.result()  # it ends only with an error
            await asyncio.sleep(POLL_INTERVAL_S)
    finally:
        if saving is not None:
            saving.cancel()


async def _save_stage(runtime: ParticipantRuntime, warning: NodeWarning) -> None:
    """Have the leader pause the run, and get the newest commit off this node. The leader then lets this member go.

    A snapshot is the fastest way, so it comes first. A checkpoint follows, since only that outlasts the other nodes.
    The leader learns the progress through `LeaveOverdue`:

        wants_checkpoint=False     pause the run; a snapshot is being copied (skipped in a run without such copies)
        wants_checkpoint=True      the snapshot was tried; write a checkpoint now
        saved_commit >= 0          no checkpoint can complete in time, but another node has this commit's snapshot
    """
    assert runtime.protocol is not None
    context = runtime.protocol.context
    clock = asyncio.get_running_loop().time
    told = LeaveOverdue(wants_checkpoint=runtime.snapshot_copies is None)
    runtime.handle(told)
    tried_step_id = -1
    saved_commit = None
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)  # a step that is being voted on is still committed
        if runtime.snapshot_copies is not None and context.ready and tried_step_id != context.step_id:
            tried_step_id = context.step_id
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(warning.ends_at - clock(), SAVE_S)):
                    saved_commit = await runtime.snapshot_copies.save_off_node()
        awaits_checkpoint = clock() < warning.ends_at and _may_get_checkpoint(context)
        progress = LeaveOverdue(True, -1 if saved_commit is None or awaits_checkpoint else saved_commit)
        if progress != told:
            told = progress
            runtime.handle(progress)


def _may_get_checkpoint(context: StepContext) -> bool:
    """Whether a checkpoint can still complete: the run saves them, all stages are reachable, and none just failed."""
    served = {member.stage for member in context.view.members if member.peer_id in context.peers.reachable}
    has_failed = context.saved.failed_checkpoint[1] >= context.step
    return context.setup.checkpoint_interval > 0 and len(served) == context.setup.stages and not has_failed


def _save_s(runtime: ParticipantRuntime) -> float:
    """Estimate the seconds that a save takes. It includes a step, since the shards first finish their queued passes."""
    step_s = runtime.log.records[-1].seconds if runtime.log.records else 0.0
    return SAVE_S + step_s + stage_bytes(runtime.spec.model, runtime.spec.stage) / SAVE_BYTES_PER_S


def _staying(runtime: ParticipantRuntime) -> set[str]:
    """Return the other participants that are present, and have not announced that they leave."""
    core = runtime.gossip.core
    return {peer for peer in core.live if core.records[peer].state is not MemberState.DRAINING} - {core.record.peer_id}


def _is_last_replica(runtime: ParticipantRuntime) -> bool:
    if runtime.protocol is None or not runtime.protocol.is_admitted:
        return False
    context = runtime.protocol.context
    replicas = {member.peer_id for member in context.view.replicas(context.me.stage)}
    return not replicas & _staying(runtime) & context.peers.reachable


def _others_can_wait(runtime: ParticipantRuntime) -> bool:
    """Whether a member stays that can admit a newcomer to this stage."""
    if runtime.protocol is None or not replaces_stages(runtime.protocol.context):
        return False
    return bool(runtime.protocol.context.view.peers & _staying(runtime))
