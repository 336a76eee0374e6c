"""What a participant does when it is warned that its node will go: it hands its stage over, or else saves the run."""

from __future__ import annotations

import asyncio

from actors.interface.spec import stage_bytes
from actors.membership.state.statements import MemberState
from actors.participant.runtime import ParticipantRuntime
from actors.run_events.nodes import NodeEnding
from actors.run_events.run_end import RESTART

POLL_INTERVAL_S = 0.25
SUCCESSOR_S = 30.0
"""The time in which a successor has to show up in the mesh. After it, the cluster is taken to have no room for one."""

# The time that is kept for a checkpoint: at least half of the notice, and more for a large stage or a slow step.
SAVE_S = 10.0
SAVE_BYTES_PER_S = 200e6


async def leave_in_time(runtime: ParticipantRuntime, notice_s: float, why: str) -> None:
    """Leave the run within `notice_s`. If nobody else has this stage in time, stop the run with a checkpoint.

    The driver then starts the run again from that checkpoint. Either way, no committed step is lost.
    """
    clock = asyncio.get_running_loop().time
    warned_at = clock()
    runtime.log.add(NodeEnding(runtime.spec.name, why, max(0, round(notice_s))))
    runtime.leave(why)
    while runtime.log.ended_at is None:
        if runtime.spec.checkpoint.url and _is_last_replica(runtime):
            patience_s = notice_s - max(notice_s / 2, _save_s(runtime))
            if not _has_successor(runtime):
                patience_s = min(patience_s, SUCCESSOR_S)
            if clock() - warned_at >= patience_s:
                runtime.stop(RESTART, save=True)
                return
        await asyncio.sleep(POLL_INTERVAL_S)


def _save_s(runtime: ParticipantRuntime) -> float:
    """The shards first finish the passes that they were given, which may be most of a step."""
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


def _has_successor(runtime: ParticipantRuntime) -> bool:
    """Whether a participant is on its way to this stage, or has yet to get one."""
    records = runtime.gossip.core.records
    return any(records[peer].stage in (-1, runtime.spec.stage.index) for peer in _staying(runtime))
