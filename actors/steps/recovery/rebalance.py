"""When a replica should move to the slowest stage. Pure functions.

A pipeline is as fast as its slowest stage, so a move pays if it raises the minimum of the stages' tokens/s. In Petals
(Borzunov et al. 2023) each server decides for itself, and they may thrash. Here the leader proposes one move at a time,
and none before the last one is complete and measured.

`due_move` finds a move for speed, and `successor` one that lets a stage's last member leave. Nobody moves while another
participant is `pending`: given a stage, but not admitted yet. A *reserved* stage of an open run is only for founders.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from actors.steps.shared.carried_speeds import carried_speeds
from actors.steps.shared.checkpoint_rules import is_last_with_store
from actors.steps.shared.placement_policy import MIN_GAIN, Move
from actors.steps.shared.stage_assignment import pending, within_share
from actors.steps.shared.step_state import StepContext

RESERVED_GAIN = 1.02
"""Replaces `MIN_GAIN` for a founder's move to a reserved stage, for which no contributor can come."""
GREAT_GAIN = 1.8
"""A move with this predicted factor need not wait for `STEADY_STEPS`, if the speeds of all members are measured. On a
Ray cluster it need not wait for `STEADY_TIMEOUTS` either, since a lost node does not return."""

# No replica moves until the members have stayed the same for this many steps, in which speeds are measured, and for
# this many times the minimum timeout, in which a member that was lost for a moment returns.
STEADY_STEPS = 5
STEADY_TIMEOUTS = 1.0


def best_move(
    speeds: Mapping[int, Mapping[str, float]], may: Mapping[str, Collection[int]], min_gain: float = MIN_GAIN
) -> Move | None:
    """Return the move with the greatest gain; None if none is worth it.

    Args:
        speeds: stage -> replica -> tokens/s.
        may: replica -> stages that it may serve.
        min_gain: the least factor that is worth a move.
    """
    sums = {stage: sum(replicas.values()) for stage, replicas in speeds.items()}
    before = min(sums.values())
    best = None
    slowest = min(sums, key=lambda stage: (sums[stage], stage))
    for stage, replicas in sorted(speeds.items()):
        if stage == slowest or len(replicas) <= 1:
            continue
        for peer, speed in sorted(replicas.items()):
            if slowest not in may.get(peer, ()):
                continue
            after = min({**sums, stage: sums[stage] - speed, slowest: sums[slowest] + speed}.values())
            if after >= min_gain * before and (best is None or after > best.after):
                best = Move(peer, stage, slowest, before, after)
    return best


def due_move(context: StepContext, workers: Collection[str], without_work: Collection[str] = ()) -> Move | None:
    """Return the move that is due now, if any.

    Args:
        context: shared state.
        workers: members that compute in this step.
        without_work: those of them that get no microbatches for now, and so do not carry their stage.
    """
    setup = context.setup
    spares = set(context.decision.spares)
    members = [member for member in context.view.members if member.peer_id not in spares]
    is_steady = context.now - context.times.changed_at >= STEADY_TIMEOUTS * setup.min_timeout_s
    may_rebalance = setup.layout.rebalance and (is_steady or setup.is_supervised)
    if not may_rebalance or pending(context) or len(workers) < len(members):
        return None
    members = [member for member in members if member.peer_id not in without_work]
    speeds: dict[int, dict[str, float]] = {stage: {} for stage in range(setup.stages)}
    carried = carried_speeds(context, {member.peer_id: member.stage for member in members})
    for member in members:
        speeds[member.stage][member.peer_id] = carried[member.peer_id]
    if not all(speeds.values()):
        return None  # no replica could provide the state of an empty stage: the policy for lost stages applies
    slowest = min(speeds, key=lambda stage: (sum(speeds[stage].values()), stage))
    min_gain = RESERVED_GAIN if slowest in context.decision.reserved else context.placement.min_gain
    if best_move(speeds, {member.peer_id: (slowest,) for member in members}, min_gain) is None:
        return None  # as in most steps; who may move takes much longer to find
    allowed_stages = {
        member.peer_id: [slowest] if may_serve(context, member.peer_id, slowest) else []
        for member in members
        if len(speeds[member.stage]) > 1 + context.view.tolerated  # otherwise only a liar may be left with the stage
    }
    allowed_stages = {
        peer: stages for peer, stages in allowed_stages.items() if context.placement.moves_for_speed(peer)
    }
    move = best_move(speeds, allowed_stages, min_gain)
    if move is None or (is_steady and context.step - context.times.changed_step >= STEADY_STEPS):
        return move
    all_measured = all(context.speeds.measured(member.peer_id) for member in members)
    return move if all_measured and move.after >= GREAT_GAIN * move.before else None


def successor(context: StepContext, workers: Collection[str], leaving: Collection[str]) -> tuple[str, str] | None:
    """Return (replica, member whose stage it takes over), so that the last member of a stage can leave.

    The replica comes from a stage that keeps another one. Of several, it is the one without which the slowest stage is
    fastest.

    Args:
        context: shared state.
        workers: members that compute in this step.
        leaving: members that want to leave.
    """
    setup = context.setup
    view = context.view
    if not setup.layout.rebalance or pending(context):
        return None
    staying: dict[int, list[str]] = {stage: [] for stage in range(setup.stages)}
    for member in view.members:
        if member.peer_id not in leaving and member.peer_id in workers:
            staying[member.stage].append(member.peer_id)
    best: tuple[float, str, str] | None = None
    for leaver in (member for member in view.members if member.peer_id in leaving and not staying[member.stage]):
        for peers in (peers for peers in staying.values() if len(peers) > 1 + view.tolerated):
            for peer in peers:
                remaining_speed = sum(context.speeds.of(other) for other in peers if other != peer)
                after = min(remaining_speed, context.speeds.of(peer))
                if may_serve(context, peer, leaver.stage) and (best is None or after > best[0]):
                    best = after, peer, leaver.peer_id
    return None if best is None else best[1:]


def may_serve(context: StepContext, peer: str, stage: int) -> bool:
    """Whether a stage fits into a member's memory, and into its share of the model.

    The last replica of a stage that can write checkpoints stays where it is.
    """
    is_movable = context.placement.may_move(peer) and context.trust.may_change_stage(peer)
    if not is_movable or is_last_with_store(context, peer):
        return False
    capacity = context.process.memory if peer == context.me.peer_id else context.peers.capacities.get(peer, 0)
    fits = not capacity or context.setup.needs(stage) <= capacity
    return fits and within_share(context.setup, context.decision, peer, stage)
