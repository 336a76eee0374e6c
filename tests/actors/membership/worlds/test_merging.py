"""Separately founded meshes merge, and members leave, in virtual time."""

from __future__ import annotations

import pytest

from actors.membership.state.events import Join, Leave
from actors.membership.state.profile import MEMBERSHIP_PROFILES
from actors.membership.state.statements import MemberState
from orchestrator.testing.network import Quality
from tests.effort import by_effort
from tests.worlds.membership.invariants import settle_bound
from tests.worlds.membership.world import MembershipWorld
from tests.worlds.trace import Trace

LAN = MEMBERSHIP_PROFILES["lan"]


def empty(seed: int) -> MembershipWorld:
    """A world without members, whose network loses one message in fifty."""
    return MembershipWorld(seed, 0, LAN, Quality(0.005, 0.01, 0.02), Trace())


@pytest.mark.parametrize("seed", range(by_effort(quick=6, usual=6, long=20)))
def test_two_meshes_with_common_join_addresses_merge(seed: int) -> None:
    """Both halves get the same two join addresses while the network between them is partitioned."""
    world = empty(seed)
    addresses = ("tcp:home-0:1", "tcp:home-3:1")
    left = [world.join_at(()).peer for _ in range(3)]
    right = [world.join_at(()).peer for _ in range(3)]
    cut = world.network.partition(left, right)
    for number, node in enumerate(world.nodes.values()):
        world.give(node, Join(tuple(address for address in addresses if address != f"tcp:home-{number}:1")))
    world.run(20.0)
    for half in (left, right):
        for peer in half:
            assert set(world.nodes[peer].core.live) == set(half) - {peer}, "each half is a mesh"
    world.network.heal(cut)
    world.settle(settle_bound(LAN, 6))
    assert all(len(node.core.live) == 5 for node in world.nodes.values())


@pytest.mark.parametrize("seed", range(by_effort(quick=6, usual=6, long=20)))
def test_a_member_that_leaves_and_exits_is_not_declared_dead(seed: int) -> None:
    world = empty(seed)
    first = world.join_at(())
    members = [first, *(world.join(first) for _ in range(3))]
    world.settle(settle_bound(LAN, 4))
    leaver = members[2]
    world.give(leaver, Leave())
    world.run(2.0)
    world.crash(leaver)
    world.settle(settle_bound(LAN, 4))
    world.run(30.0)
    assert world.reached["dead"] == 0 and world.reached["suspect"] == 0
    for node in members:
        if node is not leaver:
            core = node.core
            assert leaver.peer in core.departed and core.departed[leaver.peer].statement is None
            assert core.records[leaver.peer].state is MemberState.LEFT


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(by_effort(quick=6, usual=6, long=20)))
def test_no_member_dies_on_its_own_side_when_a_partition_heals(seed: int) -> None:
    """Each side has declared the other one dead, and these verdicts meet."""
    world = empty(seed)
    first = world.join_at(())
    peers = [first.peer, *(world.join(first).peer for _ in range(7))]
    world.settle(settle_bound(LAN, 8))
    cut = world.network.partition(peers[:5], peers[5:])
    world.run(60.0)
    deaths = world.reached["dead"]
    world.network.heal(cut)
    world.settle(settle_bound(LAN, 8))
    assert world.reached["dead"] == deaths > 0
