"""Links between single participants fail for good: as long as some member reaches a quorum and a route, steps go on."""

from __future__ import annotations

import itertools
import random
from collections.abc import Sequence

import pytest

from tests.effort import some_seeds
from tests.worlds.steps.seeds import names_of
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace

LAYOUTS = [(1, 2), (2, 1), (2, 2), (1, 2, 1), (2, 2, 2), (3, 3), (1, 3, 1), (2, 3)]
Links = set[frozenset[str]]


def can_lead(name: str, layout: Sequence[int], cut: Links, quorum: int) -> bool:
    """Whether a member reaches a quorum, and a worker of each stage that reaches the next one."""
    reached = [other for other in names_of(layout) if other == name or frozenset((name, other)) not in cut]
    front: list[str] | None = None
    for stage in range(len(layout)):
        here = [other for other in reached if other.startswith(f"s{stage}")]
        if front is not None:
            here = [other for other in here if any(frozenset((other, before)) not in cut for before in front)]
        front = here
    return len(reached) >= quorum and bool(front)


def cut_links(world: StepWorld, rng: random.Random, most: int) -> Links:
    """Cut at most this many links between two participants for good."""
    links = [frozenset(pair) for pair in itertools.combinations((node.name for node in world.nodes.values()), 2)]
    cut = set(rng.sample(links, rng.randint(1, min(most, len(links)))))
    for link in cut:
        one, other = sorted(link)
        world.network.partition([world.named(one).peer], [world.named(other).peer])
    world.peers.review()
    return cut


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 6, 7, 11, 29, 32, 37, 68, 74, 82, 98, 144])
def test_a_run_continues_if_some_member_reaches_a_quorum_and_a_route(seed: int) -> None:
    """Up to a third of all links fail after a few steps. In most of these worlds, the first leaders cannot continue."""
    rng = random.Random(f"partial {seed}")
    layout = rng.choice(LAYOUTS)
    world = StepWorld(seed, layout, trace=Trace(), steps=6, validate_every=0)
    world.run(rng.uniform(3.0, 9.0))
    cut = cut_links(world, rng, sum(layout) * (sum(layout) - 1) // 6)
    assert any(can_lead(name, layout, cut, sum(layout) // 2 + 1) for name in names_of(layout))
    assert world.settle(1500.0) == ""


@pytest.mark.slow
@pytest.mark.parametrize("seed", some_seeds(12))
def test_a_run_starts_if_some_member_reaches_all(seed: int) -> None:
    """One or two links never work. The first decision needs all members, so only such a member can lead."""
    rng = random.Random(f"start {seed}")
    layout = rng.choice(LAYOUTS)
    world = StepWorld(seed, layout, trace=Trace(), steps=6, validate_every=0)
    cut = cut_links(world, rng, 1 if sum(layout) < 5 else 2)
    assert any(can_lead(name, layout, cut, sum(layout)) for name in names_of(layout))
    assert world.settle(1500.0) == ""


def test_repeated_microbatches_that_cannot_reach_their_earlier_workers_do_not_stop_a_run() -> None:
    """Each worker reaches one of each neighbouring stage. Without a limit, replicas are reset again and again."""
    world = StepWorld(7050, (2, 2, 2), trace=Trace(), steps=6, validate_every=0)
    world.run(5.497557)
    for one, other in (("s0r0", "s1r1"), ("s0r1", "s1r0"), ("s0r1", "s2r1")):
        world.network.partition([world.named(one).peer], [world.named(other).peer])
    world.peers.review()
    assert world.settle(600.0) == ""
