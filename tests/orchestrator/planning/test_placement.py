"""Layers and participants of stages."""

from __future__ import annotations

import random
from itertools import chain, combinations

import pytest

from benchmarks.plan.exhaustive import layout_gap
from orchestrator.planning.layouts import placement
from orchestrator.planning.layouts.placement import Placement, PlacementSearch, StageCost
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.connections import HomeConnection
from sharding.plan.partition import StageSpec, balanced_layers


def cost(stage: StageSpec) -> StageCost:
    """A block costs 1 FLOP and 1 byte, the head 2 FLOPs. A token is a byte at each boundary, in both directions."""
    neighbours = 2.0 - stage.embedding - stage.head
    return StageCost(len(stage.layers) + 2 * stage.head, len(stage.layers), neighbours, neighbours)


def search(*participants: PlannedParticipant, layers: int = 8, stages: int = 2, replicas: int = 1) -> Placement:
    return PlacementSearch(participants, layers, cost).search(stages, replicas, trials=50)


def test_the_next_layer_goes_to_the_stage_that_is_the_fastest_with_it() -> None:
    # Speeds 1, 2, 1 and a head of 2: layers 3, 6, 1 take 3, 3 and 3.
    def rate(stage: StageSpec) -> float:
        return (1.0, 2.0, 1.0)[stage.index] / (len(stage.layers) + 2 * stage.head)

    assert balanced_layers(10, 3, rate) == (3, 6, 1)


def test_faster_participants_get_more_layers() -> None:
    found = search(PlannedParticipant("slow", 2.0), PlannedParticipant("fast", 8.0))
    # Eight layers and the head: 2 at speed 2, 6 + 2 at speed 8.
    assert (found.layers, found.groups, found.rate) == ((2, 6), ((0,), (1,)), 1.0)


def test_a_participant_gets_no_stage_that_is_larger_than_its_memory() -> None:
    found = search(PlannedParticipant("small", 10.0, memory=1), PlannedParticipant("large", 2.0))
    assert dict(zip(found.groups, found.layers, strict=True)) == {(0,): 1, (1,): 7}
    assert search(PlannedParticipant("a", 1.0, memory=3), PlannedParticipant("b", 1.0, memory=3)).rate < 0


def test_slow_links_serve_the_ends_of_the_pipeline() -> None:
    home, good = HomeConnection(up=1.0), HomeConnection(up=9.0)
    people = [PlannedParticipant(str(number), 90.0, connection=good if number == 1 else home) for number in range(3)]
    assert search(*people, stages=3).groups[1] == (1,)


def test_the_participants_that_help_least_are_spare() -> None:
    people = [PlannedParticipant(str(number), speed) for number, speed in enumerate([4.0, 1.0, 4.0, 4.0, 4.0])]
    found = search(*people, replicas=2)
    assert sorted(number for group in found.groups for number in group) == [0, 2, 3, 4]


@pytest.mark.slow
def test_placements_are_nearly_as_good_as_the_best_of_all() -> None:
    assert layout_gap() == pytest.approx(0, abs=0.05)


def test_of_two_placements_with_equally_slow_stages_the_second_slowest_decides() -> None:
    one, other = (Placement((), (), rates) for rates in ((9.0, 1.0, 2.0), (1.0, 3.0, 3.0)))
    assert other.is_better(one) and not one.is_better(other) and not one.is_better(one) and one.is_better(None)


def test_a_participant_is_as_fast_as_the_slowest_of_device_uplink_and_downlink() -> None:
    """A stage in the middle has 2 FLOPs, and 2 bytes each way."""

    def middle(**connection: float) -> float:
        people = [PlannedParticipant("", 12.0, connection=HomeConnection(**connection))] * 3
        return PlacementSearch(people, 6, cost).place([2, 2, 2], 1).rates[1]

    assert [middle(), middle(up=10.0), middle(up=10.0, down=8.0)] == [6.0, 5.0, 4.0]


def test_the_fastest_participants_are_dealt_in_turn_from_either_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(placement, "EXCHANGE_BUDGET", 0)
    people = [PlannedParticipant("", speed) for speed in (1.0, 7.0, 6.0, 5.0, 4.0, 3.0, 2.0)]
    assert PlacementSearch(people, 8, cost).place([4, 4], 3).groups == ((1, 4, 5), (2, 3, 6))


@pytest.mark.parametrize("seed", range(8))
def test_no_exchange_of_two_participants_makes_the_slowest_stage_faster(seed: int) -> None:
    chance = random.Random(seed)
    speeds, flops = [chance.uniform(1, 20) for _ in range(8)], (1, 4, 5)
    found = PlacementSearch([PlannedParticipant("", speed) for speed in speeds], 8, cost).place([1, 4, 3], 2)

    def slowest(one: int, other: int) -> float:
        exchanged = {one: other, other: one}
        sums = [sum(speeds[exchanged.get(number, number)] for number in group) for group in found.groups]
        return min(speed / work for speed, work in zip(sums, flops, strict=True))

    assert found.rate == pytest.approx(slowest(0, 0)) and len({*chain(*found.groups)}) == 6
    assert max(slowest(*pair) for pair in combinations(range(8), 2)) <= found.rate + 1e-9


def test_neighbours_exchange_two_stages_or_two_participants_of_which_one_may_be_spare() -> None:
    assert list(placement._neighbours(((0,), (1,)), range(3))) == [
        ((1,), (0,)),
        ((1,), (0,)),
        ((2,), (1,)),
        ((0,), (2,)),
    ]


def test_a_random_placement_has_stages_of_the_same_size_and_nobody_twice() -> None:
    found = placement._shuffled(((0, 1), (2, 3), (4, 5)), range(9), random.Random(1))
    assert [len(group) for group in found] == [2, 2, 2] and len({*chain(*found)}) == 6


def test_layers_that_do_not_divide_evenly_are_all_placed() -> None:
    found = PlacementSearch([PlannedParticipant("", 6.0)] * 3, 7, cost).search(3, 1)
    assert (found.layers, found.rates) == ((3, 3, 1), (2.0, 2.0, 2.0))
