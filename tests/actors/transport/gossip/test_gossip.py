"""Gossip connections over TLS: delivery, refusals, faults and limits."""

from __future__ import annotations

import asyncio
import gc
import weakref
from pathlib import Path
from typing import Any

from actors.transport.connections.version import PROTOCOL
from actors.transport.emulation.shaping import Shape
from actors.transport.gossip.gossip_connection import MAX_FRAME
from actors.transport.gossip.gossip_links import MAX_OVER_LINK, MAX_QUEUED
from actors.transport.security.identity import Owner
from actors.transport.wire.values import Peer
from tests.actors.transport.gossip.gossiping import in_loop, talkers
from tests.actors.transport.helpers import QUICK, TIMEOUT_S, Note, soon
from tests.actors.transport.virtual import now, passes


@in_loop
async def test_messages_pass_both_ways_over_one_connection(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann", "bob") as (ann, bob):
        ann.send(bob, b"hello")
        assert await bob.hears(b"hello") == ann.peer
        bob.links.send(ann.peer, (), b"back")  # no address: the connection that stands is enough
        assert await ann.hears(b"back") == bob.peer
        big = bytes(MAX_FRAME)
        ann.send(bob, big)
        assert await bob.hears(big) == ann.peer
        assert ann.heard.refusals == bob.heard.refusals == []


@in_loop
async def test_a_participant_that_nobody_can_dial_gets_gossip_over_its_link(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann", "bob") as (ann, bob):
        members = {one.peer: Peer(one.peer, "", one.address.removeprefix("tcp:")) for one in (ann, bob)}
        for one in (ann, bob):
            one.transport.set_members(members)
        for one in (ann, bob):
            await one.heard.until(lambda one=one: bool(one.heard.ups), "being up")
        ann.links.send(bob.peer, (), b"over the link")
        assert await bob.hears(b"over the link") == ann.peer
        assert not ann.links._all, "there is no gossip connection"
        bob.links.block({ann.peer})
        ann.links.send(bob.peer, (), b"blocked")
        ann.links.send(bob.peer, (), bytes(MAX_OVER_LINK + 1))
        assert ann.links.dropped == 1, "it is too long"
        await ann.transport.send(bob.peer, Note("later than both"), deadline=soon())
        await bob.heard.message_count(1)
        bob.links.block(set())
        ann.links.send(bob.peer, (), b"again")
        await bob.hears(b"again")
        assert [data for _, data in bob.heard.gossip] == [b"over the link", b"again"]


@in_loop
async def test_two_simultaneous_dials_lose_no_message_and_keep_one_connection(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann", "bob") as (ann, bob):
        for number in range(5):
            ann.send(bob, b"a%d" % number)
            bob.send(ann, b"b%d" % number)
        for number in range(5):
            await bob.hears(b"a%d" % number)
            await ann.hears(b"b%d" % number)
        while len(ann.links._all) > 1 or len(bob.links._all) > 1:
            await passes(0.05)
        assert len(ann.links._all) == len(bob.links._all) == 1
        ann.send(bob, b"after")
        await bob.hears(b"after")
        assert ann.heard.broken == bob.heard.broken == []


@in_loop
async def test_contact_reaches_the_participant_at_an_address(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann", "bob") as (ann, bob):
        ann.links.contact(bob.address, b"who are you")
        assert await bob.hears(b"who are you") == ann.peer
        ann.links.contact(bob.address, b"again")
        await bob.hears(b"again")
        assert len(ann.links._all) == 1


@in_loop
async def test_a_message_to_its_own_address_is_ignored(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann") as (ann,):
        for _ in range(3):
            ann.links.contact(ann.address, b"me")
            await passes(1.5 * QUICK.dial_s)
        assert (ann.heard.gossip, ann.heard.unreachable, ann.heard.broken) == ([], [], [])
        assert not ann.links._links


@in_loop
async def test_a_refused_dial_is_reported_with_its_address(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann", "bob") as (ann, bob):
        await bob.transport.close()
        ann.send(bob, b"anybody?")
        await ann.heard.until(lambda: bool(ann.heard.unreachable), "being told")
        assert ann.heard.unreachable == [(bob.peer, bob.address, True)]
        ann.links.contact(bob.address, b"anybody?")
        await ann.heard.until(lambda: len(ann.heard.unreachable) == 2, "being told again")
        assert ann.heard.unreachable[1] == ("", bob.address, True)


@in_loop
async def test_the_second_address_is_tried_when_the_first_is_dead(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann", "bob") as (ann, bob):
        ann.links.send(bob.peer, ("tcp:127.0.0.1:1", "carrier-pigeon:7", bob.address), b"second")
        await bob.hears(b"second")
        assert ann.heard.unreachable == []
        ann.links.send("ab" * 32, ("carrier-pigeon:7",), b"no way to go")
        assert ann.links.dropped == 1


@in_loop
async def test_another_participant_at_a_known_address_gets_no_message(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann", "bob") as (ann, bob):
        ann.links.send("ab" * 32, (bob.address,), b"for another participant")
        await ann.heard.until(lambda: bool(ann.heard.unreachable), "being told")
        assert ann.heard.unreachable == [("ab" * 32, bob.address, False)]
        assert ann.transport.refused["wrong-identity"] == 1
        assert bob.heard.gossip == []


@in_loop
async def test_only_an_unexpected_close_is_reported_as_broken(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann", "bob", "cid") as (ann, bob, cid):
        for other in (bob, cid):
            ann.send(other, b"hello")
            await other.hears(b"hello")
        await bob.transport.close()
        await passes(QUICK.silence_s)
        assert bob.peer not in ann.links._links
        assert ann.heard.broken == []
        for connection in list(cid.links._all):
            connection.abort()
        await ann.heard.until(lambda: ann.heard.broken == [cid.peer], "the hint")
        ann.send(cid, b"again")
        await cid.hears(b"again")


@in_loop
async def test_closed_connections_are_freed_without_the_garbage_collector(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann", "bob") as (ann, bob):
        both = {one.peer: Peer(one.peer, one.peer[:8], one.address.removeprefix("tcp:")) for one in (ann, bob)}
        for one in (ann, bob):
            one.transport.set_members(both)
        await ann.heard.until(lambda: bool(ann.heard.ups), "the link")
        ann.send(bob, b"hello")
        await bob.hears(b"hello")
        gc.collect()
        gc.disable()
        try:
            ended = [ref for one in (*ann.transport._connections, *ann.links._all) for ref in _end(one)]
            assert len(ended) == 6
            async with asyncio.timeout(TIMEOUT_S):
                while any(ref() is not None for ref in ended):
                    await passes(0.01)
        finally:
            gc.enable()


def _end(connection: Any) -> tuple[weakref.ref[Any], weakref.ref[Any]]:
    transport = connection._transport
    transport.abort()
    return weakref.ref(connection), weakref.ref(transport._ssl_protocol)


@in_loop
async def test_peers_of_other_runs_and_versions_get_the_reason(tmp_path: Path) -> None:
    owner = Owner.create(tmp_path / "owner")
    async with (
        talkers(tmp_path, "ann", owner=owner) as (ann,),
        talkers(tmp_path, "old", owner=owner, protocol=PROTOCOL - 1) as (old,),
    ):
        old.send(ann, b"hello")
        await old.heard.until(lambda: bool(old.heard.unreachable), "being told")
        assert set(ann.transport.refused) | set(old.transport.refused) >= {"wrong-version"}
        assert ann.heard.gossip == []
    async with (
        talkers(tmp_path / "b", "ann", owner=owner) as (ann,),
        talkers(tmp_path / "b", "dan", owner=owner, run_id="another") as (dan,),
    ):
        dan.send(ann, b"hello")
        await dan.heard.until(lambda: bool(dan.heard.unreachable), "being told")
        assert ann.heard.gossip == []


@in_loop
async def test_a_certificate_of_another_owner_is_refused(tmp_path: Path) -> None:
    async with talkers(tmp_path / "x", "ann") as (ann,), talkers(tmp_path / "y", "eve") as (eve,):
        eve.send(ann, b"let me in")
        await eve.heard.until(lambda: bool(eve.heard.unreachable), "being told")
        assert ann.heard.gossip == []
        assert eve.transport.refused["tls-handshake"] >= 1


@in_loop
async def test_blocked_peers_exchange_nothing_and_nothing_is_reported(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann", "bob") as (ann, bob):
        ann.send(bob, b"before")
        await bob.hears(b"before")
        ann.links.block({bob.peer})
        bob.links.block({ann.peer})
        ann.send(bob, b"lost")
        bob.send(ann, b"lost too")
        await passes(QUICK.silence_s)
        ann.links.block(set())
        bob.links.block(set())
        ann.send(bob, b"after")
        await bob.hears(b"after")
        assert all(b"lost" not in data for _, data in ann.heard.gossip + bob.heard.gossip)


@in_loop
async def test_messages_waiting_for_a_connection_are_bounded_and_the_latest_kept(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann", "bob") as (ann, bob):
        for number in range(3 * MAX_QUEUED):
            ann.send(bob, b"%d" % number)
        await bob.hears(b"%d" % (3 * MAX_QUEUED - 1))
        assert ann.links.dropped == 2 * MAX_QUEUED
        assert len(bob.heard.gossip) == MAX_QUEUED


@in_loop
async def test_an_error_in_the_handler_does_not_affect_the_connection(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann", "bob") as (ann, bob):
        bob.heard.fault = RuntimeError("a bug in the handler")
        ann.send(bob, b"one")
        await bob.hears(b"one")
        ann.send(bob, b"two")
        await bob.hears(b"two")
        assert bob.transport.refused["handler-failed"] == 2
        assert ann.heard.broken == []


@in_loop
async def test_emulated_delay_applies_to_gossip_and_keeps_its_order(tmp_path: Path) -> None:
    shape = Shape(0, 0, delay_ms=150, jitter_ms=100, seed=3)
    async with talkers(tmp_path, "ann", "bob", shape=shape) as (ann, bob):
        ann.send(bob, b"open")
        await bob.hears(b"open")
        began = now()
        for number in range(20):
            ann.send(bob, b"%02d" % number)
        await bob.hears(b"19")
        assert 0.15 <= now() - began < 0.27, "the delay, and up to 100 ms of jitter"
        assert [data for _, data in bob.heard.gossip[1:]] == [b"%02d" % number for number in range(20)]
