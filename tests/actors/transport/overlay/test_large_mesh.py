"""Real connections of a mesh that counts as large: links form on demand, and gossip passes through relays."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterable
from dataclasses import replace
from itertools import pairwise, permutations, product
from pathlib import Path
from unittest import mock

import pytest

from actors.transport.connections.profile import LinkProfile
from actors.transport.overlay.kept_links import LEAVE_S
from actors.transport.wire.values import LinkState, Peer
from tests.actors.transport.gossip.gossiping import GossipNode, in_loop, talkers
from tests.actors.transport.helpers import QUICK, Note, soon
from tests.actors.transport.virtual import passes, virtually

LARGE = replace(QUICK, full_mesh=2, standby_s=1.0, ping_s=0.5)


@contextlib.asynccontextmanager
async def mesh(folder: Path, homes: int, public: int, profile: LinkProfile = LARGE) -> AsyncIterator[list[GossipNode]]:
    """Homes come first."""
    async with talkers(folder, *(f"n{number}" for number in range(homes + public)), profile=profile) as nodes:
        for home in nodes[:homes]:
            home.transport.relayed.hidden, home.address = True, ""
        members = {one.peer: Peer(one.peer, one.peer[:8], one.address.removeprefix("tcp:")) for one in nodes}
        on_standby = [node.transport.set_members(members) for node in nodes]
        assert len(nodes) > profile.max_links or len(on_standby[0]) == len(nodes) - 1 - min(3, public)
        await passes(4.0)
        yield nodes


def state(one: GossipNode, other: GossipNode) -> LinkState:
    return next(link.state for link in one.transport.links() if link.peer_id == other.peer)


def connected(node: GossipNode) -> set[str]:
    return {link.peer_id for link in node.transport.links() if link.up} | node.links._links.keys()


@pytest.mark.slow
@in_loop
async def test_all_gossip_with_all_although_homes_have_three_links(tmp_path: Path) -> None:
    async with mesh(tmp_path, 3, 6) as nodes:
        for number, (one, other) in enumerate(permutations(nodes, 2)):
            one.links.send(other.peer, (other.address,) if other.address else (), b"%d" % number)
            assert await other.hears(b"%d" % number) == one.peer
        for home in nodes[:3]:
            assert sum(link.up for link in home.transport.links()) == 3 and not home.links._all


@pytest.mark.slow
@in_loop
async def test_a_link_forms_with_a_message_and_closes_without_any(tmp_path: Path) -> None:
    async with mesh(tmp_path, 2, 4) as (ann, bob, *public):
        far = next(one for one in public if state(ann, one) is LinkState.STANDBY)
        for one, other in ((ann, bob), (bob, ann), (far, ann), (ann, far)):
            other.heard.messages.clear()
            await one.transport.send(other.peer, Note("hello"), deadline=soon())
            await other.heard.message_count(1)
            assert state(one, other) is LinkState.DIRECT or bob in (one, other)
            await passes(3.0)
            assert state(one, other) is state(other, one) is LinkState.STANDBY
        assert not ann.heard.downs and ann.heard.ups.count(bob.peer) == 1


@pytest.mark.slow
@in_loop
async def test_no_message_is_lost_or_repeated_while_a_link_closes(tmp_path: Path) -> None:
    async with mesh(tmp_path, 2, 1) as (ann, bob, _):
        sent = [Note(str(number)) for number in range(16)]
        for number, note in enumerate(sent):
            await ann.transport.send(bob.peer, note, deadline=soon())
            await bob.transport.send(ann.peer, note, deadline=soon())
            await passes(LARGE.standby_s + number / 16)
        for one in (ann, bob):
            await one.heard.message_count(len(sent))
            assert [message for _, message, _ in one.heard.messages] == sent and not one.heard.downs


@pytest.mark.slow
@in_loop
async def test_a_peer_on_standby_is_lost_only_when_it_is_needed(tmp_path: Path) -> None:
    async with mesh(tmp_path, 2, 1) as (ann, bob, _):
        await bob.transport.close()
        await passes(2 * LARGE.connect_s)
        assert not ann.heard.downs
        await ann.transport.send(bob.peer, Note("hello"), deadline=soon())
        await ann.heard.until(lambda: [peer for peer, _ in ann.heard.downs] == [bob.peer])


@in_loop
async def test_a_call_that_is_lost_on_its_way_is_repeated(tmp_path: Path) -> None:
    async with mesh(tmp_path, 2, 1) as (ann, bob, _):
        with mock.patch.object(bob.transport.relayed, "answer"):
            await ann.transport.send(bob.peer, Note("hello"), deadline=soon())
            await passes(0.5)
        await passes(1.0)
        assert len(bob.heard.messages) == 1


@pytest.mark.slow
@in_loop
async def test_a_home_links_to_the_next_relay_while_one_is_silent(tmp_path: Path) -> None:
    async with mesh(tmp_path, 1, 4) as (ann, *public):
        first, *_, following = sorted(public, key=lambda one: state(ann, one) is LinkState.STANDBY)
        first.transport.block({ann.peer})
        await passes(4.0)
        assert state(ann, following) is LinkState.DIRECT
        first.transport.block(set())
        await passes(12.0)
        assert (state(ann, first), state(ann, following)) == (LinkState.DIRECT, LinkState.STANDBY)


@pytest.mark.slow
@in_loop
async def test_a_member_that_meets_all_others_keeps_few_connections(tmp_path: Path) -> None:
    profile = replace(LARGE, standby_s=600.0, max_links=8)
    async with mesh(tmp_path, 11, 1, profile) as (*homes, _):
        ann, *others = homes
        for other in others:
            await ann.transport.send(other.peer, Note("hello"), deadline=soon())
            await other.heard.message_count(1)
        await passes(4.0)
        assert [state(ann, other) is LinkState.STANDBY for other in others] == [True] * 5 + [False] * 5
        await others[0].transport.send(ann.peer, Note("again"), deadline=soon())
        await ann.heard.message_count(1)
        assert not any(home.heard.downs for home in homes)


@pytest.mark.slow
@in_loop
async def test_gossip_with_all_takes_only_the_places_that_links_leave(tmp_path: Path) -> None:
    async with mesh(tmp_path, 0, 14, replace(LARGE, max_links=10)) as nodes:
        ann = min(nodes, key=lambda one: sum(link.up for link in one.transport.links()))
        for number, other in enumerate(one for one in nodes if one is not ann):
            ann.links.send(other.peer, (other.address,), b"%d" % number)
            assert await other.hears(b"%d" % number) == ann.peer
        await passes(1.0)
        assert len(connected(ann)) == 10


async def all_hear_each_other(nodes: list[GossipNode], pairs: Iterable[tuple[GossipNode, GossipNode]]) -> None:
    for node in nodes:
        node.heard.gossip.clear()
    for number, (one, other) in enumerate(pairs):
        one.links.send(other.peer, (other.address,) if other.address else (), b"%d" % number)
        assert await other.hears(b"%d" % number) == one.peer


@pytest.mark.slow
@in_loop
async def test_homes_leave_a_full_relay_and_are_found_at_the_next(tmp_path: Path) -> None:
    async with mesh(tmp_path, 21, 5, replace(LARGE, idle_ping_s=1.0, silence_s=5.0, max_links=20)) as nodes:
        homes, relays = nodes[:21], nodes[21:]
        busy = max(relays, key=lambda relay: len(connected(relay)))
        partners = [home for home in homes if home.peer not in connected(busy)]
        for _ in range(4):
            for home in partners:
                await home.transport.send(busy.peer, Note("work"), deadline=soon())
            await passes(0.5)
        assert {home.peer for home in partners} <= connected(busy) and len(connected(busy)) <= 20
        assert all(len(connected(home)) >= 2 for home in homes) and not any(node.heard.downs for node in nodes)
        await all_hear_each_other(nodes, product(homes[:1], homes[1:]))
        assert not any(node.links._all for node in nodes), "nobody has dialled for that"


@pytest.mark.slow
def test_a_relay_that_cannot_give_up_its_homes_says_why(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def run() -> None:
        async with mesh(tmp_path, 6, 1, replace(LARGE, max_links=4)) as (*homes, relay):
            await passes(3 * LEAVE_S)
            assert len(connected(relay)) == 6
            await all_hear_each_other(homes, pairwise(homes))

    virtually(run)
    assert caplog.text.count("has 6 links, since only 1 of 7 members have an address") == 1
