"""When a replica should move to the slowest stage. Pure functions.

A pipeline is as fast as its slowest stage, so a move pays if it raises the minimum of the stages' tokens/s. In Petals
(Borzunov et al. 2023) each server decides for itself, and they may thrash. Here the leader proposes one move at a time,
and none before the last one is complete and measured.

In a run with holders, the founders' GPUs follow `founder_move` instead, since strangers never stop coming and going.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from statistics import median_low
from typing import NamedTuple

from actors.steps.consensus.decision import Decision
from actors.steps.shared.checkpoint_rules import is_last_with_store
from actors.steps.shared.founders import founders_among, is_contributor
from actors.steps.shared.stage_assignment import carried_speeds, pending, serving, within_share
from actors.steps.shared.step_state import StepContext

MIN_GAIN = 1.2
"""A move must make the run faster by this factor, as predicted from measured speeds."""
RESERVED_GAIN = 1.02
"""Replaces `MIN_GAIN` for a founder's move to a reserved stage, for which no contributor can come."""
OPEN_GAIN = 1.05
"""Replaces `MIN_GAIN` in a run with flowing rounds and holders, where one replica is a small part of a stage."""
GREAT_GAIN = 1.8
"""A move with this predicted factor need not wait for `STEADY_STEPS`, if the speeds of all members are measured. On a
Ray cluster it need not wait for `STEADY_TIMEOUTS` either, since a lost node does not return."""

# No replica moves until the members have stayed the same for this many steps, in which speeds are measured, and for
# this many times the minimum timeout, in which a member that was lost for a moment returns.
STEADY_STEPS = 5
STEADY_TIMEOUTS = 1.0

# A founder leaves an open stage that has `CARRIED` of a reserved stage's speed, and comes to a stage that has less than
# `LACKING` of its own. Both compare the stages without that founder, so no move gives a reason to move back.
CARRIED = 0.9
LACKING = 0.75
NO_LOSS = 0.99
"""With flowing rounds, it leaves an open stage that keeps this share of the median stage's speed. Its passes there take
the site's link, so it does not wait for a gain."""
LINK_ROOM = 1.4
"""Nobody can measure a site's link. It is believed to carry this many times its recent peak in the work of a round,
which includes the time to fill and drain the pipeline. One that is not full has at least `LAB_UPLINK`."""


@dataclass(frozen=True)
class Move:
    """One replica changes its stage."""

    peer: str
    source: int
    target: int
    before: float
    """Tokens/s of the slowest stage."""
    after: float
    """The predicted tokens/s of the slowest stage after the move."""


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
        for peer, speed in sorted(replicas.items()) if stage != slowest and len(replicas) > 1 else ():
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
    quiet = context.now - context.times.changed_at >= STEADY_TIMEOUTS * setup.min_timeout_s
    if not (setup.rebalance and (quiet or setup.is_supervised)) or pending(context) or len(workers) < len(members):
        return None
    members = [member for member in members if member.peer_id not in without_work]
    speeds: dict[int, dict[str, float]] = {stage: {} for stage in range(setup.stages)}
    carried = carried_speeds(context, {member.peer_id: member.stage for member in members})
    for member in members:
        speeds[member.stage][member.peer_id] = carried[member.peer_id]
    if not all(speeds.values()):
        return None  # no replica could provide the state of an empty stage: the policy for lost stages applies
    slowest = min(speeds, key=lambda stage: (sum(speeds[stage].values()), stage))
    min_gain = OPEN_GAIN if context.recovery.moves_only_contributors and context.trust.weighs_site_links else MIN_GAIN
    if slowest in context.decision.reserved:
        min_gain = RESERVED_GAIN
    if best_move(speeds, {member.peer_id: (slowest,) for member in members}, min_gain) is None:
        return None  # as in most steps; who may move takes much longer to find
    may = {
        member.peer_id: [slowest] if may_serve(context, member.peer_id, slowest) else []
        for member in members
        if len(speeds[member.stage]) > 1 + context.view.tolerated  # otherwise only a liar may be left with the stage
    }
    if context.recovery.moves_only_contributors:
        may = {peer: stages for peer, stages in may.items() if is_contributor(context, peer)}
    move = best_move(speeds, may, min_gain)
    if move is None or (quiet and context.step - context.times.changed_step >= STEADY_STEPS):
        return move
    sure = all(context.speeds.measured(member.peer_id) for member in members)
    return move if sure and move.after >= GREAT_GAIN * move.before else None


def founder_move(
    context: StepContext, ready: Collection[str], *, spent: bool = False, left_out: Collection[str] = ()
) -> Move | None:
    """Return the move of a founder's GPU that is due in a run with holders, if any.

    Founders on their way count for their new stage, so several can move between the same two rounds. Contributors count
    only while they can work.

    Args:
        context: shared state.
        ready: the members that have the step's parameters and may work, with the holders.
        spent: whether the round has begun. A move then loses work, which pays only if CPUs would compute a stage.
        left_out: the members that the leader has excluded from the round.
    """
    setup = context.setup
    if not (setup.rebalance and context.recovery.moves_only_contributors) or context.view.number == 0:
        return None
    stages = range(setup.stages)
    deserted = [stage for stage in stages if _is_deserted(context, stage, left_out)]
    if spent and not deserted:
        return None
    able = set(ready)
    replicas = [[one.peer_id for one in context.view.replicas(stage) if one.peer_id in able] for stage in stages]
    if not all(founders_among(context, peers) for peers in replicas):
        return None  # the policy for lost stages applies
    working = _working(context, able)
    placement = _Placement(context, working, carried_speeds(context, working), replicas)
    slowest = placement.slowest
    if spent and (placement.sums[slowest] or slowest not in deserted):
        return None
    move = next(placement.moves_to(slowest, stages, 1 / LACKING), None)
    if spent:
        return move
    weighs_run = context.trust.weighs_site_links
    if weighs_run and move is not None and not placement.gains_with(move):
        move = None
    for target, since in sorted(context.times.holder_missed_at.items()):
        if context.now >= since + ABSENCE_TIMEOUTS * setup.min_timeout_s:  # a card replaces a holder that stays away
            move = move or next(placement.moves_to(target, set(stages) - {target}, 0.0), None)
    helped = [stage for stage in stages if context.decision.contributors.intersection(replicas[stage])]
    # While machines are on their way, nobody knows which stage will be the slowest.
    is_settled = weighs_run and not pending(context)
    for target in sorted(context.decision.reserved, key=placement.sums.__getitem__):
        returns = placement.moves_to(target, helped, 0.0 if is_settled else CARRIED)
        move = move or next((one for one in returns if not is_settled or placement.can_spare(one)), None)
    return move


@dataclass(frozen=True)
class _Placement:
    """Who computes which stage of a run with holders, now or after some moves."""

    context: StepContext
    stages: Mapping[str, int]
    speeds: Mapping[str, float]
    replicas: Sequence[Sequence[str]]
    """The ready members of each stage, with its holders."""

    @cached_property
    def sums(self) -> dict[int, float]:
        """Stage -> its tokens/s."""
        sums = dict.fromkeys(range(len(self.replicas)), 0.0)
        for peer, stage in self.stages.items():
            sums[stage] += self.speeds[peer]
        return sums

    @property
    def slowest(self) -> int:
        """The stage with the fewest tokens/s."""
        return min(self.sums, key=self.sums.__getitem__)

    @property
    def rate(self) -> float:
        """The run's tokens/s, as far as the stages and the links of the sites allow."""
        context = self.context
        workers = (
            Worker(stage, self.speeds[peer], link_of(context.decision, peer)) for peer, stage in self.stages.items()
        )
        rate = min(self.sums.values())
        for site, times in crossings(len(self.replicas), workers).items():
            if times and (peak := context.speeds.site_peaks.get(site)):
                rate = min(rate, max(LINK_ROOM * peak, context.speeds.site_floors.get(site, 0.0)) / times)
        return rate

    def moves_to(self, target: int, sources: Iterable[int], factor: float) -> Iterator[Move]:
        """Yield the founders of stages that keep more than `factor` times the target's speed, the fastest first."""
        context = self.context
        sums = self.sums
        for source in sorted(sorted(sources), key=sums.__getitem__, reverse=True):
            movable = _dispensable(context, source, self.replicas[source], is_urgent=not sums[target])
            # One that has had the stage before sees no further part of the model.
            for peer in sorted(movable, key=lambda peer: target not in context.decision.assignments[peer]):
                speed = self.speeds[peer]
                if sums[source] - speed > factor * sums[target] and may_serve(context, peer, target):
                    after = {**sums, source: sums[source] - speed, target: sums[target] + speed}
                    yield Move(peer, source, target, sums[self.slowest], min(after.values()))

    def can_spare(self, move: Move) -> bool:
        """Whether a stage keeps up with most others without its founder. The slowest may be so only for a round."""
        others = median_low(speed for stage, speed in self.sums.items() if stage != move.source)
        return self.sums[move.source] - self.speeds[move.peer] >= NO_LOSS * others

    def gains_with(self, first: Move) -> bool:
        """Whether a move makes the whole run faster, alone or with those that would follow it."""
        if not first.before:
            return True  # without a card, the stage stands still
        placement = self
        move: Move | None = first
        while move is not None:  # each move takes a founder out of `replicas`
            replicas = [[peer for peer in peers if peer != move.peer] for peers in placement.replicas]
            stages = {**placement.stages, move.peer: move.target}
            placement = _Placement(self.context, stages, carried_speeds(self.context, stages), replicas)
            if min(placement.sums.values()) >= OPEN_GAIN * first.before and placement.rate >= OPEN_GAIN * self.rate:
                return True
            move = next(placement.moves_to(placement.slowest, placement.sums, 1 / LACKING), None)
        return False


def _is_deserted(context: StepContext, stage: int, left_out: Collection[str]) -> bool:
    """Whether a stage has no members but holders. One that is only out of reach may be back in a moment.

    Holders cannot finish the round of a large stage, so a member that is left out of it would be awaited for ever.
    """
    cards = {member.peer_id for member in context.view.replicas(stage) if not context.is_holder(member.peer_id)}
    if stage in context.setup.large_stages:
        cards.difference_update(left_out)
    return not cards


def _working(context: StepContext, ready: Collection[str]) -> dict[str, int]:
    """Return peer -> stage, of the ready contributors and the reachable founders, without spares."""
    return {
        peer: stage
        for peer, stage in serving(context).items()
        if peer in ready or (peer in context.peers.reachable and not is_contributor(context, peer))
    }


def _dispensable(context: StepContext, stage: int, ready: Collection[str], *, is_urgent: bool) -> list[str]:
    """Return the founders among a stage's ready members, of which any one may leave it."""
    computing = [peer for peer in ready if peer not in context.decision.spares]
    founders_needed = 1
    computing_needed = 1 + context.view.tolerated
    if not is_urgent and stage not in context.decision.reserved:
        founders_needed = min(2, context.setup.layout.holders)  # a GPU stays in the place of a holder that is off
        if context.setup.consensus.check_share:
            computing_needed = max(2, computing_needed)  # a contributor needs a twin
    if len(computing) <= computing_needed or len(founders_among(context, ready)) <= founders_needed:
        return []
    return founders_among(context, computing)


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
    if not setup.rebalance or pending(context):
        return None
    staying: dict[int, list[str]] = {stage: [] for stage in range(setup.stages)}
    for member in view.members:
        if member.peer_id not in leaving and member.peer_id in workers:
            staying[member.stage].append(member.peer_id)
    best: tuple[float, str, str] | None = None
    for leaver in (member for member in view.members if member.peer_id in leaving and not staying[member.stage]):
        for peers in (peers for peers in staying.values() if len(peers) > 1 + view.tolerated):
            for peer in peers:
                left = sum(context.speeds.of(other) for other in peers if other != peer)
                after = min(left, context.speeds.of(peer))
                if may_serve(context, peer, leaver.stage) and (best is None or after > best[0]):
                    best = after, peer, leaver.peer_id
    return None if best is None else best[1:]


def may_serve(context: StepContext, peer: str, stage: int) -> bool:
    """Whether a stage fits into a member's memory, and into its share of the model.

    The last replica of a stage that can write checkpoints stays where it is, and so does a holder.
    """
    if context.is_holder(peer) or is_last_with_store(context, peer) or not context.trust.may_change_stage(peer):
        return False
    capacity = context.process.memory if peer == context.me.peer_id else context.peers.capacities.get(peer, 0)
    fits = not capacity or context.setup.needs(stage) <= capacity
    return fits and within_share(context.setup, context.decision, peer, stage)


# How long a run waits for the holders of a stage. Pure functions.
#
# A holder that reboots brings its stage back from its disk. Waiting for as long as a rollback would cost is never more
# than twice as dear as the better choice, as in the ski rental problem.


ABSENCE_TIMEOUTS = 15.0
"""The minimum timeouts that a server needs to reboot. After a rollback, homes need about as long for their states."""
LOAD_BYTES_PER_S = 50e6
"""A new process builds its stage and loads a snapshot at least at this rate."""


def stage_founders(context: StepContext, stage: int) -> list[str]:
    """Return the founders to which a stage is assigned, also those that are away or on their way."""
    decision = context.decision
    founders = decision.assignments.keys() - decision.contributors
    return sorted(peer for peer in founders if decision.assignments[peer][-1] == stage and not decision.is_barred(peer))


def patience_s(context: StepContext, stage: int) -> float:
    """Return how long to wait for a member that may still hold a lost stage."""
    setup = context.setup
    if not context.recovery.waits_for_founders:
        return setup.min_timeout_s
    back_at = context.times.founders_back_at.get(stage)
    steps = context.step - max(setup.first_commit, context.saved.newest_checkpoint[1])
    seconds = ABSENCE_TIMEOUTS * setup.min_timeout_s + steps * context.times.step_s
    if back_at is None:
        return seconds
    # All are back, and have their time to load what their disks have.
    loaded_at = back_at + setup.min_timeout_s + setup.needs(stage) / LOAD_BYTES_PER_S + setup.replay_s
    return min(seconds + setup.replay_s, loaded_at - context.times.stage_lost_at.get(stage, back_at))


# What the passes of a pipeline ask of the link that a site's machines share. Pure.
#
# A microbatch crosses that link wherever its route enters or leaves the site: forward in one direction, and backward in
# the other. So a card that works between homes takes twice as much of it as a card of the last stage.


class Worker(NamedTuple):
    """A replica, and how much it computes."""

    stage: int
    work: float
    """In any unit."""
    site: str | None
    """None for a contributor."""


def link_of(decision: Decision, peer: str) -> str | None:
    """Return the `Worker.site` of a member. Founders whose certificates name no site are taken to be in one place."""
    return None if peer in decision.contributors else decision.group_by_peer.get(peer, "")


def crossings(stages: int, workers: Iterable[Worker]) -> dict[str, float]:
    """Return site -> how often a token takes each direction of its link, if routes mix all replicas."""
    totals = [0.0] * stages
    at_site: defaultdict[str, list[float]] = defaultdict(lambda: [0.0] * stages)
    for worker in workers:
        totals[worker.stage] += worker.work
        if worker.site is not None:
            at_site[worker.site][worker.stage] += worker.work
    found = {}
    for site, work in at_site.items():
        shares = [own / total if total else 0.0 for own, total in zip(work, totals, strict=True)]
        found[site] = sum(before * (1 - after) + (1 - before) * after for before, after in pairwise(shares))
    return found
