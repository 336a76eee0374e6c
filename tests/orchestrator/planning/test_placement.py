"""Layers and participants of stages."""

from __future__ import annotations

import pytest

from orchestrator.benchmarks.plan.exhaustive import layout_gap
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
