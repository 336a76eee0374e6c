"""Compares the placement search with all possible placements, where there are few participants."""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import combinations

from orchestrator.planning.layouts.placement import Groups, PlacementSearch, StageCost
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.connections import HomeConnection
from sharding.plan.partition import StageSpec

CASES = 100
SIZES = ((2, 1), (2, 2), (2, 3), (3, 1), (3, 2), (4, 1))
"""Stages, and replicas of each."""


def layout_gap() -> float:
    """Return by how much the found placement is slower than the best one, in the worst of some random cases."""
    return max(_gap(random.Random(seed)) for seed in range(CASES))


def _gap(chance: random.Random) -> float:
    stages, replicas = chance.choice(SIZES)
    spare = chance.choice([0, 0, 1])
    participants = [
        PlannedParticipant(
            str(number),
            flops=chance.uniform(1, 8),
            memory=chance.choice([4, 6, 100]),
            connection=HomeConnection(chance.uniform(0.5, 4), chance.uniform(1, 8)),
        )
        for number in range(stages * replicas + spare)
    ]
    search = PlacementSearch(participants, chance.choice([4, 6, 8]), _cost)
    best = max(search.cut(groups).rate for groups in _all_groups(range(len(participants)), stages, replicas))
    found = search.search(stages, replicas, trials=300).rate
    return 1 - found / best if best > 0 else 0.0


def _cost(stage: StageSpec) -> StageCost:
    """Blocks cost 1, the head 1.5. The ends send and receive half."""
    blocks = len(stage.layers)
    neighbours = 2.0 - stage.embedding - stage.head
    return StageCost(blocks + 1.5 * stage.head, blocks + stage.embedding + stage.head, neighbours, neighbours)


def _all_groups(free: range | tuple[int, ...], stages: int, replicas: int) -> Iterator[Groups]:
    """Yield all ways to put so many participants into each stage."""
    if not stages:
        yield ()
        return
    for group in combinations(free, replicas):
        rest = tuple(number for number in free if number not in group)
        for others in _all_groups(rest, stages - 1, replicas):
            yield (group, *others)
