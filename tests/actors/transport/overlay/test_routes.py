"""Relays of members, and the way of a message."""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict

import pytest

from actors.membership.state.profile import MEMBERSHIP_PROFILES
from actors.transport.overlay.routes import Overlay
from tests.worlds.membership.nat_world import NatWorld

PUBLIC = frozenset(f"relay-{number}" for number in range(20))
HOMES = [f"home-{number}" for number in range(1000)]


def test_homes_spread_evenly_and_keep_their_relays_when_another_one_goes() -> None:
    before, after = Overlay(PUBLIC), Overlay(PUBLIC - {"relay-0"})
    load = Counter(relay for home in HOMES for relay in before.relays_of(home))
    assert load.total() == 3000 and 110 < min(load.values()) <= max(load.values()) < 190
    assert all(set(before.relays_of(home)) - set(after.relays_of(home)) <= {"relay-0"} for home in HOMES)
    assert all(relay not in before.relays_of(relay) for relay in PUBLIC)


def test_many_keys_of_one_ticket_are_one_relay() -> None:
    overlay = Overlay(PUBLIC | {f"eve/{key}" for key in range(100)}, lambda relay: relay.partition("/")[0])
    taken = [len(set(overlay.relays_of(home)) - PUBLIC) for home in HOMES]
    assert max(taken) == 1 and sum(taken) < 190


def test_who_takes_a_message_next() -> None:
    overlay = Overlay(PUBLIC)
    ours, theirs = (set(overlay.relays_of(home)) for home in ("ann", "bob"))
    far, one = min(PUBLIC - ours - theirs), min(theirs)

    def hops(here: str, to: str, linked: set[str], quiet_s: float = 4.0, tries: int = 40) -> set[str]:
        quiet = defaultdict(lambda: math.inf, dict.fromkeys(linked, quiet_s)).__getitem__
        return {hop for seed in range(tries) for hop in overlay.next_hops(here, to, quiet, random.Random(seed))}

    assert hops("ann", "bob", {"bob", *ours}) == {"bob"}
    assert hops("ann", "bob", ours) == hops("ann", far, ours) == ours
    assert hops("ann", far, set()) == hops(one, far, set(overlay.relays_of(one))) == {far}
    assert hops(far, "bob", set(), tries=1) == theirs
    assert hops(one, "bob", set()) == theirs - {one}
    assert hops("ann", far, ours, quiet_s=6.0) == {far}


@pytest.mark.slow
def test_a_home_finds_other_relays_when_all_of_its_own_lose_power() -> None:
    world = NatWorld(1, 40, MEMBERSHIP_PROFILES["wan"], range(8))
    world.run(20)
    home = world.named("n20").peer
    assert max(len(world.neighbours[peer]) for peer in world.nodes.keys() - world.public) == 3
    assert not world.reached["suspect"] and not world.falsely_dead
    dead = world.relays_of(home)
    for relay in dead:
        world.crash(world.nodes[relay], machine=True)
    world.settle(600)
    world.run(2)
    assert len(set(world.relays_of(home)) - set(dead)) == 3


@pytest.mark.slow
def test_the_death_of_two_relays_takes_none_of_their_homes_along() -> None:
    world = NatWorld(1, 60, MEMBERSHIP_PROFILES["wan"], range(5))
    world.run(10)
    for name in ("n0", "n1"):
        world.crash(world.named(name), machine=True)
    world.settle(600)
    assert not world.falsely_dead
