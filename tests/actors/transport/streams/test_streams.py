"""Links with parallel streams: what they deliver, who gets them, and what a hostile peer can do with them."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
import threading
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from actors.transport.connections.acceptor import STREAM_BYTE
from actors.transport.connections.address import split_address
from actors.transport.connections.messages import LINK_MESSAGES, StreamHello, StreamsWanted
from actors.transport.connections.peer_usage import WORK_AT_ONCE
from actors.transport.connections.profile import PROFILES
from actors.transport.connections.sockets import acked_bytes, delivery_rate, shortest_round_trip_s
from actors.transport.emulation.shaping import Shape
from actors.transport.links import lane
from actors.transport.links.bundle import Bundle
from actors.transport.security.identity import Identity, Owner
from actors.transport.security.tls import client_context
from actors.transport.streams import stream_count
from actors.transport.streams.limits import WINDOW_BYTES
from actors.transport.streams.records import TAG_BYTES, RecordSocket, new_secret
from actors.transport.streams.stream import PIECE_BYTES, PIECE_HEAD, THREAD_NAME
from actors.transport.wire.frame import MIN_STRIPED, PREFIX, build, read_header, read_prefix, striped_head
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Path as LinkPath
from tests.actors.nat.test_relay import all_up
from tests.actors.transport.helpers import (
    QUICK,
    REGISTRY,
    TIMEOUT_S,
    BackgroundBulk,
    Bulk,
    Node,
    Pair,
    chat,
    close,
    introduce,
    invite,
    pair,
    soon,
    start,
    streams_are_open,
)
from tests.actors.transport.test_unauthorised import wire
from tests.actors.transport.virtual import passes, virtually

pytestmark = pytest.mark.slow

MIB = 1 << 20
WIDE = replace(QUICK, min_streams=3)


def bulk_lane(node: Node, other: Node):
    return node.transport._links[other.peer.peer_id].lanes[Lane.BULK]


def bundle(node: Node, other: Node) -> Bundle:
    return bulk_lane(node, other).bundle


def values(number: int, size: int) -> np.ndarray:
    return np.random.default_rng(number).integers(0, 256, size, np.uint8)


async def send(node: Node, other: Node, number: int, size: int) -> None:
    await node.transport.send(other.peer.peer_id, Bulk(number), [values(number, size)], deadline=soon())


def assert_delivered(node: Node, sizes: list[int]) -> None:
    assert [message.number for _, message, _ in node.events.messages] == list(range(len(sizes)))
    for number, (_, _, tensors) in enumerate(node.events.messages):
        assert np.array_equal(tensors[0], values(number, sizes[number]))


async def until(holds) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not holds():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def stream_threads() -> int:
    return sum(thread.name == THREAD_NAME for thread in threading.enumerate())


def test_messages_of_all_sizes_arrive_whole_and_in_order_in_both_directions(tmp_path: Path) -> None:
    sizes = [3 * PIECE_BYTES + 1, 1, MIN_STRIPED, MIN_STRIPED - 1, PIECE_BYTES, 100, PIECE_BYTES + 1]

    async def run() -> None:
        a, b = await pair(tmp_path, profile=WIDE)
        for number, size in enumerate(sizes):
            await send(a, b, number, size)
            await send(b, a, number, size)
        for node, other in ((a, b), (b, a)):
            await node.events.message_count(len(sizes))
            assert_delivered(node, sizes)
            assert bundle(node, other).sender._payloads == 4
            assert node.transport.links()[0].received_bytes > sum(sizes)
        odd = values(0, PIECE_BYTES + 3)
        floats = np.arange(PIECE_BYTES // 2, dtype=np.float32).reshape(2, -1)
        await a.transport.send(b.peer.peer_id, Pair(0), [odd, floats], deadline=soon())
        await b.events.message_count(len(sizes) + 1)
        assert all(map(np.array_equal, b.events.messages[-1][2], (odd, floats), strict=True))
        await close(a, b)
        await until(lambda: not stream_threads())

    virtually(run)


def test_a_fast_link_takes_streams_by_itself_and_gives_them_back(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(stream_count, "FAST_BYTES_PER_S", 1.0)  # however busy this machine is

    async def run() -> None:
        a, b = await pair(tmp_path, profile=PROFILES["wan"])
        for node, other in ((a, b), (b, a)):
            async with asyncio.timeout(TIMEOUT_S):
                while not node.transport.links()[0].streams:
                    await send(node, other, 0, 4 * MIB)
                    await other.events.message_count(1)
                    other.events.messages.clear()
        connection = bulk_lane(a, b).connection
        sizes = [2 * MIB] * 8
        for number, size in enumerate(sizes):
            await send(a, b, number, size)
        monkeypatch.setattr(stream_count, "KEEP_S", -1.0)
        bulk_lane(a, b).adjust_streams()  # while pieces wait
        await until(lambda: not stream_threads())
        await b.events.message_count(len(sizes))
        assert_delivered(b, sizes)
        assert bulk_lane(a, b).connection is connection
        await close(a, b)

    asyncio.run(run())


def test_a_full_window_brings_streams_while_the_first_message_is_under_way(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(lane, "shortest_round_trip_s", lambda sock: 0.1)
    monkeypatch.setattr(lane, "delivery_rate", lambda sock: WINDOW_BYTES / 0.1)

    async def run() -> None:
        a, b = await pair(tmp_path, profile=replace(QUICK, max_streams=2))
        bulk_lane(b, a).connection.pause("the test", True)
        await a.transport.send(b.peer.peer_id, Bulk(0), [np.zeros(32 * MIB, np.uint8)], deadline=soon())
        await until(lambda: a.transport.links()[0].streams == 2)
        assert b.events.messages == []
        bulk_lane(b, a).connection.pause("the test", False)
        await close(a, b)

    virtually(run)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has tcp_info")
def test_the_kernel_says_what_a_connection_has_carried() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as near,
        listener.accept()[0] as far,
    ):
        for _ in range(3):
            near.sendall(bytes(1000))
            far.sendall(far.recv(1000, socket.MSG_WAITALL)[:1])
            near.recv(1)
        assert acked_bytes(near) == 3001, "TCP counts its first packet as a byte"
        assert shortest_round_trip_s(near) > 0
        assert delivery_rate(near) > 0
    assert (acked_bytes(near), shortest_round_trip_s(near), delivery_rate(near)) == (None, 0, 0)


@pytest.mark.parametrize("dialler_sends", [True, False])
def test_streams_that_break_lose_and_repeat_no_message(tmp_path: Path, monkeypatch, dialler_sends: bool) -> None:
    monkeypatch.setattr(stream_count, "FIRST_PAUSE_S", 0.01)
    sizes = [2 * MIB + 5, 10, MIB] * 8

    async def run() -> None:
        a, b = await pair(tmp_path, profile=WIDE)
        if not dialler_sends:
            a, b = b, a
        for number, size in enumerate(sizes):
            await send(a, b, number, size)
            if number % 6 == 3:
                connection = bulk_lane(a, b).connection
                streams = bundle(a, b).sender._streams if number % 12 == 3 else bundle(b, a).receiver._streams
                next(iter(streams)).interrupt()
                await connection.closed
                await streams_are_open(a, b)
        await b.events.message_count(len(sizes))
        await passes(1.0)
        assert_delivered(b, sizes)
        assert a.events.downs == b.events.downs == []
        await close(a, b)

    virtually(run)


def test_nothing_is_delivered_while_the_connection_is_replaced(tmp_path: Path) -> None:
    """The hello of its successor has said how many messages have arrived."""

    async def run() -> None:
        a, b = await pair(tmp_path, profile=WIDE)
        connection = bulk_lane(b, a).connection
        b.events.policy = lambda message, specs: connection.pause("it is replaced", True)
        await send(a, b, 0, MIB)
        await until(lambda: connection.has_undelivered and not bundle(b, a).receiver._incomplete)
        await passes(0.1)
        assert b.events.messages == []
        connection.pause("it is replaced", False)
        await b.events.message_count(1)
        await close(a, b)

    virtually(run)


@pytest.mark.parametrize("dials", [True, False])
def test_a_peer_with_a_limited_rate_keeps_two_connections(tmp_path: Path, dials) -> None:
    async def run() -> None:
        owner = Owner.create(tmp_path / "owner")
        names = sorted(("ann", "bob"), key=lambda name: Identity.load_or_create(tmp_path / name).peer_id, reverse=dials)
        new = await start(owner, tmp_path, names[0], profile=WIDE)
        other = await start(owner, tmp_path, names[1], profile=WIDE, shape=Shape(up_mbps=1000))
        introduce(new, other)
        await all_up(new, other)
        await passes(0.2)
        await send(new, other, 0, MIB)
        await other.events.message_count(1)
        assert not stream_threads()
        assert new.transport.refused == other.transport.refused == {}
        await close(new, other)

    virtually(run)


@pytest.mark.parametrize("way", [LinkPath.RELAYED, LinkPath.PUNCHED])
def test_a_connection_that_another_participant_has_made_possible_gets_no_streams(tmp_path: Path, way) -> None:
    async def run() -> None:
        owner = Owner.create(tmp_path / "owner")
        nodes = [await start(owner, tmp_path, name, profile=WIDE) for name in ("ann", "bob")]
        a, b = sorted(nodes, key=lambda node: node.peer.peer_id)
        acceptor = b.transport._acceptor
        acceptor.take = lambda sock, address, is_from_listener: acceptor.adopt(sock, b.peer.address, way)
        a.peer = replace(a.peer, address="")  # or the other one would find a direct path
        introduce(a, b)
        await all_up(a, b)
        await passes(0.2)
        assert bundle(a, b) is bundle(b, a) is None
        await close(a, b)

    virtually(run)


def open_stream(identity: Identity, address: str, hello: object) -> RecordSocket | None:
    """Return a stream that was accepted, or None."""
    with socket.create_connection(split_address(address), TIMEOUT_S) as plain, contextlib.suppress(OSError):
        plain.sendall(STREAM_BYTE)
        with client_context(identity).wrap_socket(plain) as sock:
            sock.sendall(wire(hello))
            if frame := sock.recv(1024):
                _, answer, _ = read_header(LINK_MESSAGES, read_prefix(frame[: PREFIX.size]), frame[PREFIX.size :])
                return RecordSocket.after_hellos(sock, hello.secret, answer.secret)
    return None


def test_only_the_peer_of_a_connection_adds_streams_and_only_up_to_the_limit(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path, profile=replace(QUICK, max_streams=2))
        hello = StreamHello(bundle(b, a).token, sends=True, secret=new_secret())
        stranger = invite(Owner.create(tmp_path / "other-owner"), tmp_path, "eve")
        stranger.ca_path.write_bytes(a.identity.ca_path.read_bytes())
        no_member = invite(Owner.load(tmp_path / "owner"), tmp_path, "mallory")
        for identity, said in (
            (stranger, hello),
            (no_member, hello),
            (a.identity, replace(hello, token="of an earlier one")),
            (a.identity, replace(hello, sends=False)),  # b has not asked for it
            (a.identity, StreamsWanted(hello.token, 1)),
        ):
            assert await asyncio.to_thread(open_stream, identity, b.peer.address, said) is None
        await b.events.until(lambda: b.transport.refused == {"tls-handshake": 1, "bad-stream": 2}, "the refusals")
        streams = [await asyncio.to_thread(open_stream, a.identity, b.peer.address, hello) for _ in range(3)]
        assert [stream is not None for stream in streams] == [True, True, False]
        b.transport._links[a.peer.peer_id].tell(StreamsWanted(hello.token, 1 << 40))
        await until(lambda: not bundle(a, b).count.may_open(asyncio.get_running_loop().time()))
        assert a.transport.usage_of(b.peer.peer_id)._work._excess < WORK_AT_ONCE / 10, "it has dialled only twice"
        await chat(a, b, "the link works")
        await close(a, b)
        for stream in streams[:2]:
            stream.sock.close()

    virtually(run)


async def announce(node: Node, other: Node, size: int) -> RecordSocket:
    """Send the header of a striped message, and return a stream for its pieces."""
    hello = StreamHello(bundle(other, node).token, sends=True, secret=new_secret())
    stream = await asyncio.to_thread(open_stream, node.identity, other.peer.address, hello)
    stream.sock.settimeout(TIMEOUT_S)
    bulk_lane(node, other).connection.write(striped_head(build(REGISTRY, Bulk(0), [values(0, size)])))
    return stream


@pytest.mark.parametrize("fault", ["changed", "cut"])
def test_a_piece_that_is_spoilt_on_its_way_is_not_delivered_and_blames_nobody(tmp_path: Path, fault: str) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        connection = bulk_lane(b, a).connection
        stream = await announce(a, b, MIN_STRIPED)
        with stream.sock:
            stream.send(PIECE_HEAD.pack(0, 0))
            if fault == "changed":
                await asyncio.to_thread(stream.sock.sendall, bytes(MIN_STRIPED + TAG_BYTES))
            else:
                stream.sock.shutdown(socket.SHUT_WR)
            await connection.closed
        assert b.events.messages == []
        assert b.transport.refused == {}
        await send(a, b, 0, 10)
        await b.events.message_count(1)
        await close(a, b)

    virtually(run)


def test_each_stream_and_direction_has_a_secret_of_its_own(tmp_path: Path, monkeypatch) -> None:
    own_secrets = []
    take_over = RecordSocket.after_hellos

    def noting(tls, own_secret: bytes, peer_secret: bytes) -> RecordSocket:
        own_secrets.append(own_secret)
        return take_over(tls, own_secret, peer_secret)

    monkeypatch.setattr(RecordSocket, "after_hellos", noting)

    async def run() -> None:
        await close(*await pair(tmp_path, profile=WIDE))

    virtually(run)
    assert len(set(own_secrets)) == len(own_secrets) == 4 * WIDE.min_streams


@pytest.mark.parametrize("indices", [(0, 0), (2,)])
def test_a_piece_that_is_not_missing_ends_the_connection_and_delivers_nothing(tmp_path: Path, indices) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        stream = await announce(a, b, 2 * PIECE_BYTES)
        with stream.sock:
            for index in indices[:-1]:
                await asyncio.to_thread(stream.send, PIECE_HEAD.pack(0, index), bytes(PIECE_BYTES))
            stream.send(PIECE_HEAD.pack(0, indices[-1]))
            await b.events.until(lambda: "bad-piece" in b.transport.refused, "the refusal")
        assert b.events.messages == []
        await send(a, b, 0, 10)
        await b.events.message_count(1)
        assert a.events.downs == b.events.downs == []
        await close(a, b)

    virtually(run)


@pytest.mark.parametrize("kind", [Bulk, BackgroundBulk])
def test_headers_without_payloads_take_no_more_memory_than_the_peer_may(tmp_path: Path, kind) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path, max_kept=4 * MIB)
        head = bytes(striped_head(build(REGISTRY, kind(0), [values(0, MIB)])))
        bulk_lane(a, b).connection.write(memoryview(200 * head))
        await passes(0.5)
        assert len(bundle(b, a).receiver._incomplete) == 4
        await chat(a, b, "control messages pass")
        await close(a, b)

    virtually(run)


def test_a_peer_that_acknowledges_tensors_without_reading_them_ends_the_session(tmp_path: Path) -> None:
    """Otherwise the queue of pieces would grow without a bound."""

    async def run() -> None:
        a, b = await pair(tmp_path, profile=replace(QUICK, min_streams=1))
        bulk_lane(b, a).connection.pause("the test", True)
        await a.transport.send(b.peer.peer_id, Bulk(0), [np.zeros(60 * MIB, np.uint8)], deadline=soon())
        bulk_lane(b, a).received += 1
        await a.events.until(lambda: "bad-ack" in a.transport.refused, "the refusal")
        await close(a, b)

    virtually(run)


def test_large_messages_over_streams_do_not_count_as_a_flood(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path, profile=WIDE)
        rates = [node.transport.usage_of(other.peer.peer_id)._work for node, other in ((a, b), (b, a))]
        before = [rate._excess for rate in rates]
        for number in range(8):
            await send(a, b, number, MIB)
        await b.events.message_count(8)
        await until(lambda: not a.transport.links()[0].queued_bytes)
        assert all(rate._excess < earlier - 30 for rate, earlier in zip(rates, before, strict=True))
        await close(a, b)

    virtually(run)
