"""Relays of a mesh with more members than one may have links: their rings, and which links they keep."""

import math
import random
from collections import defaultdict
from statistics import mean

import pytest

from actors.membership.state.profile import MEMBERSHIP_PROFILES
from actors.transport.overlay.kept_links import FULL_S, LEAVE_S, KeptLinks, overlay_of
from actors.transport.overlay.rings import MAX_RING_HOPS, RingOverlay
from tests.worlds.membership.nat_world import NatWorld

PUBLIC = frozenset(f"relay-{number}" for number in range(100))
HOMES = [f"home-{number}" for number in range(900)]
OVERLAY = overlay_of(PUBLIC, 1000, 64, str)


def arrivals(start, home, at, dead=(), dead_s=math.inf):
    """Return the hops of each copy that reaches a home with links to the relays `at`, and how many were dialled."""
    found, dialled, copies = [], 0, [(start, "", 0)]
    while copies:
        here, via, hops = copies.pop()
        assert hops < MAX_RING_HOPS
        quiet = {relay: dead_s if relay in dead else 0.0 for relay in OVERLAY.relays_of(here)}
        quiet_s = defaultdict(lambda: math.inf, quiet | ({home: 0.0} if here in at else {})).__getitem__
        for peer, following in OVERLAY.route(here, home, via, quiet, quiet_s, random.Random(0)):
            dialled += quiet_s(peer) == math.inf
            if peer == home:
                found.append(hops + 1)
            elif peer not in dead:
                copies.append((peer, following, hops + 1))
    return found, dialled


def test_a_relay_has_eight_neighbours_at_most_and_a_death_changes_only_its_own():
    after = RingOverlay(PUBLIC - {"relay-0"})
    assert max(len(OVERLAY.relays_of(relay)) for relay in PUBLIC) == 8
    assert all(relay in OVERLAY.relays_of(other) for relay in PUBLIC for other in OVERLAY.relays_of(relay))
    changed = {relay for relay in after.public if after.relays_of(relay) != OVERLAY.relays_of(relay)}
    assert changed == set(OVERLAY.relays_of("relay-0"))


def test_homes_keep_fewer_relays_where_few_members_have_an_address():
    kept = [len(overlay_of(PUBLIC, members, 64, str).relays_of("ann")) for members in (500, 501)]
    assert kept == [3, 2] and overlay_of(PUBLIC, 999, 64, str, OVERLAY) is OVERLAY
    assert not isinstance(overlay_of(frozenset({"relay-0"}), 65, 64, str), RingOverlay)


def test_a_message_finds_a_home_at_any_of_its_candidates_without_a_new_connection():
    direct = [arrivals("relay-0", home, OVERLAY.relays_of(home)) for home in HOMES[:100]]
    assert not any(dialled for _, dialled in direct) and all(found for found, _ in direct)
    assert mean(min(found) for found, _ in direct) < 4
    for home in HOMES[:20]:
        for relay in OVERLAY.candidates(home):
            found, dialled = arrivals("relay-0", home, {relay})
            assert found and not dialled


@pytest.mark.parametrize("quiet_s", [9.0, math.inf], ids=["silent", "broken"])
def test_a_message_passes_dead_relays(quiet_s):
    dead = set(random.Random(0).sample(sorted(PUBLIC - {"relay-0"}), 10))
    for home in HOMES[:100]:
        if living := set(OVERLAY.relays_of(home)) - dead:
            assert arrivals("relay-0", home, living, dead, quiet_s)[0]
    for home in HOMES[:20]:
        if "relay-0" not in (candidates := OVERLAY.candidates(home)):
            assert arrivals("relay-0", home, candidates[2:], candidates[:2], quiet_s)[0]


def test_a_home_leaves_one_full_relay_at_a_time_and_returns_later():
    kept, (first, second, third, fourth, *_) = KeptLinks("ann", 64, random.Random(0)), OVERLAY.candidates("ann")
    assert kept.on_full(OVERLAY, first, lambda relay: 1.0 if relay in (first, second) else math.inf, 0.0)
    assert not kept.on_full(OVERLAY, second, lambda relay: 1.0 if relay == second else math.inf, 0.1)
    assert kept.permanent(OVERLAY, set()) == {second, third}
    assert kept.permanent(OVERLAY, {second}) > {second, third, fourth}
    assert not kept.expire(FULL_S - 1) and kept.expire(3 * FULL_S)
    assert kept.permanent(OVERLAY, set()) == {first, second}


def test_a_relay_gives_up_old_links_then_homes_and_last_its_neighbours():
    kept, ring = KeptLinks("relay-0", 64, random.Random(0)), OVERLAY.relays_of("relay-0")
    homes = [home for home in HOMES if "relay-0" in OVERLAY.relays_of(home)][:10]
    others = [home for home in HOMES if "relay-0" not in OVERLAY.candidates(home)]

    def surplus(working, now, silent=()):
        idle = dict.fromkeys((*ring, *homes), -math.inf) | dict.fromkeys(others[-20:], now - 60)
        return kept.surplus(OVERLAY, idle | dict.fromkeys(others[:working], now), set(silent), now)

    few = surplus(30, 0.0)
    assert len(few.closing) == 16 and set(few.closing) <= set(others[-20:]) and not few.refused
    assert not surplus(45, 0.0, others[:3]).refused
    assert surplus(45, 1.0).refused == homes[-3:] and not surplus(45, 2.0).refused
    assert surplus(45, 2.0 + LEAVE_S).refused == homes[-6:-3], "the first three have not left"
    assert set(surplus(59, 20.0).refused) >= set(ring[2:]) and kept.permanent(OVERLAY, set()) == set(ring[:2])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("members", "max_links", "work"), [(60, 32, 8), pytest.param(300, 64, 26, marks=pytest.mark.large)]
)
def test_relays_stay_within_their_links_and_half_of_all_members_die(members, max_links, work):
    world, rng = NatWorld(1, members, MEMBERSHIP_PROFILES["wan"], range(members // 10), max_links), random.Random(1)
    for order in (rng.sample(range(members), members) for _ in range(work)):
        world.work(zip(order[::2], order[1::2], strict=True))
    world.work((0, other) for other in rng.sample(range(1, members), max_links // 3))

    def most_links():
        return max(len(world.links_of(node.peer)) for node in world.up())

    assert most_links() > max_links
    world.run(15)
    assert most_links() <= max_links and not world.reached["suspect"]
    for node in list(world.nodes.values())[1::2]:
        world.crash(node, machine=True)
    world.settle(120)
    assert most_links() <= max_links and len(world.falsely_dead) <= members // 50
