"""When a founder's GPU moves between open and reserved stages, as contributors come and go. Pure functions."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import median_low

from actors.steps.open_run.holders.custody import ABSENCE_TIMEOUTS
from actors.steps.open_run.holders.site_links import Worker, crossings, link_of
from actors.steps.open_run.trust.roles import is_contributor, is_holder
from actors.steps.recovery.rebalance import may_serve
from actors.steps.shared.carried_speeds import carried_speeds
from actors.steps.shared.founders import founders_among
from actors.steps.shared.placement_policy import Move
from actors.steps.shared.stage_assignment import pending, serving
from actors.steps.shared.step_state import StepContext

OPEN_GAIN = 1.05
"""Replaces `MIN_GAIN` in a run with flowing rounds, where one replica is a small part of a stage."""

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


def founder_move(
    context: StepContext,
    ready: Collection[str],
    understaffed_since: Mapping[int, float],
    *,
    spent: bool,
    left_out: Collection[str],
) -> Move | None:
    """Return the move of a founder's GPU that is due, if any.

    Founders on their way count for their new stage, so several can move between the same two rounds. Contributors count
    only while they can work.

    Args:
        context: shared state.
        ready: the members that have the step's parameters and may work, with the holders.
        understaffed_since: open stage -> since when it has had too few founders.
        spent: whether the round has begun. A move then loses work, which pays only if CPUs would compute a stage.
        left_out: the members that the leader has excluded from the round.
    """
    setup = context.setup
    if not setup.layout.rebalance or context.view.number == 0:
        return None
    stages = range(setup.stages)
    deserted = [stage for stage in stages if _is_deserted(context, stage, left_out)]
    if spent and not deserted:
        return None
    able = set(ready)
    replicas = [
        [member.peer_id for member in context.view.replicas(stage) if member.peer_id in able] for stage in stages
    ]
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
    for target, since in sorted(understaffed_since.items()):
        if context.now >= since + ABSENCE_TIMEOUTS * setup.min_timeout_s:  # a card replaces a holder that stays away
            move = move or next(placement.moves_to(target, set(stages) - {target}, 0.0), None)
    helped = [stage for stage in stages if context.decision.contributors.intersection(replicas[stage])]
    # While machines are on their way, nobody knows which stage will be the slowest.
    is_settled = weighs_run and not pending(context)
    for target in sorted(context.decision.reserved, key=placement.sums.__getitem__):
        returns = placement.moves_to(target, helped, 0.0 if is_settled else CARRIED)
        move = move or next((back for back in returns if not is_settled or placement.can_spare(back)), None)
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
    cards = {member.peer_id for member in context.view.replicas(stage) if not is_holder(context, member.peer_id)}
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
