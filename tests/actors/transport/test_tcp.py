"""Links over TCP: messages, queues, and errors of senders and handlers."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from actors.transport.security.identity import Identity, Owner
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.errors import LinkError, WireError
from actors.transport.wire.schema import TrafficClass
from actors.transport.wire.values import Peer
from tests.actors.transport.helpers import (
    QUICK,
    TIMEOUT_S,
    Bulk,
    Note,
    Pair,
    close,
    introduce,
    pair,
    soon,
    start,
)
from tests.actors.transport.virtual import passes, virtually


def test_large_messages_arrive_complete_and_are_counted(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        tensors = [np.random.default_rng(i).integers(0, 255, 16 << 20, dtype=np.uint8) for i in range(2)]
        sent = 0
        for number, tensor in enumerate(tensors):
            sent += await a.transport.send(b.peer.peer_id, Bulk(number, boundary=3), [tensor], deadline=soon())
        await b.transport.send(a.peer.peer_id, Pair(9), [tensors[0][:7], tensors[1][:1]], deadline=soon())
        await a.transport.send(b.peer.peer_id, Note("hello"), deadline=soon())
        await b.events.message_count(3)
        await a.events.message_count(1)
        bulk = [(message, got) for _, message, (*got,) in b.events.messages if isinstance(message, Bulk)]
        assert [message for message, _ in bulk] == [Bulk(0, 3), Bulk(1, 3)]
        assert all(np.array_equal(got[0], tensor) for (_, got), tensor in zip(bulk, tensors, strict=True))
        assert a.transport.sent.by_class[TrafficClass.BOUNDARY] == sent > 32 << 20
        assert a.transport.sent.boundary == {3: sent}
        assert a.transport.sent.control > 0
        assert b.transport.sent.averaging > 0
        (link,) = a.transport.links()
        assert link.up
        assert link.name == b.peer.name
        assert link.sent_bytes > sent
        assert a.transport.refused == b.transport.refused == {}
        await close(a, b)
        assert a.events.downs == [] or b.events.downs == []  # the first to close is missed by the other

    virtually(run)


def test_pings_measure_and_acknowledge(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        await a.transport.send(b.peer.peer_id, Bulk(1), [np.ones(100, np.uint8)], deadline=soon())
        async with asyncio.timeout(TIMEOUT_S):
            while a.transport.links()[0].queued_bytes or a.transport.links()[0].rtt_s is None:
                await passes(0.01)
        assert 0 <= (a.transport.links()[0].rtt_s or 0) < TIMEOUT_S
        await close(a, b)

    virtually(run)


def test_control_does_not_wait_behind_bulk(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        for number in range(3):
            await a.transport.send(b.peer.peer_id, Bulk(number), [np.zeros(16 << 20, np.uint8)], deadline=soon())
        await a.transport.send(b.peer.peer_id, Note("urgent"), deadline=soon())
        await b.events.message_count(4)
        kinds = [type(message) for _, message, _ in b.events.messages]
        assert kinds.index(Note) < 2
        await close(a, b)

    virtually(run)


def test_a_full_queue_waits_and_the_error_names_it(tmp_path: Path) -> None:
    async def run() -> None:
        owner = Owner.create(tmp_path / "owner")
        a, b = [await start(owner, tmp_path, name) for name in ("ann", "bob")]
        away = replace(b.peer, address="127.0.0.1:1")
        a.transport.set_members({b.peer.peer_id: away})
        block = np.zeros(40 << 20, np.uint8)
        await a.transport.send(b.peer.peer_id, Bulk(1), [block], deadline=soon())
        with pytest.raises(LinkError, match=r"link to bob: its bulk queue was full.*of 67108864 bytes.*not connected"):
            await a.transport.send(b.peer.peer_id, Bulk(2), [block], deadline=Deadline.after(5))
        waiting = asyncio.create_task(a.transport.send(b.peer.peer_id, Bulk(3), [block], deadline=soon()))
        await asyncio.sleep(0)
        introduce(a, b)
        with pytest.raises(LinkError, match="bob: the peer was lost"):
            await waiting  # another address is another link
        first = asyncio.create_task(a.transport.send(b.peer.peer_id, Bulk(4), [block], deadline=soon()))
        second = asyncio.create_task(a.transport.send(b.peer.peer_id, Bulk(5), [block], deadline=soon()))
        await asyncio.gather(first, second)
        await b.events.message_count(2)
        assert [message for _, message, _ in b.events.messages] == [Bulk(4), Bulk(5)]
        await close(a, b)

    virtually(run)


def test_a_failed_send_names_the_peer(tmp_path: Path) -> None:
    async def run() -> None:
        owner = Owner.create(tmp_path / "owner")
        a = await start(owner, tmp_path, "ann", profile=replace(QUICK, connect_s=0.2))
        ghost = Identity.load_or_create(tmp_path / "ghost")
        with pytest.raises(LinkError, match="not a member"):
            await a.transport.send(ghost.peer_id, Note("?"), deadline=soon())
        a.transport.set_members({ghost.peer_id: Peer(ghost.peer_id, "ghost", "127.0.0.1:1")})
        await a.events.until(lambda: bool(a.events.downs), "never came")
        assert "never connected" in a.events.downs[0][1]
        with pytest.raises(LinkError, match="ghost: the peer is lost"):
            await a.transport.send(ghost.peer_id, Note("?"), deadline=soon())
        with pytest.raises(WireError, match="tensor-count"):
            await a.transport.send(ghost.peer_id, Bulk(1), deadline=soon())
        await close(a)

    virtually(run)


def test_refused_tensors_are_dropped_and_the_link_stays_up(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        b.events.policy = lambda message, specs: None if message == Bulk(2) else f"unexpected {specs[0].shape}"
        for number in (1, 2):
            await a.transport.send(b.peer.peer_id, Bulk(number), [np.zeros(3 << 20, np.uint8)], deadline=soon())
        await b.events.message_count(1)
        assert [message for _, message, _ in b.events.messages] == [Bulk(2)]
        assert b.transport.refused == {"not-admitted": 1}
        assert "unexpected (3145728,)" in b.events.refusals[0][1]
        assert b.events.downs == []
        await close(a, b)

    virtually(run)


def test_handler_that_fails_does_not_break_the_link(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        taken = b.events.on_message
        failures = iter([RuntimeError("bug")])

        def handler(*args: object) -> None:
            for failure in failures:
                raise failure
            taken(*args)  # type: ignore[arg-type]

        b.events.on_message = handler  # type: ignore[method-assign]
        for text in ("one", "two"):
            await a.transport.send(b.peer.peer_id, Note(text), deadline=soon())
        await b.events.message_count(1)
        assert b.transport.refused == {"handler-failed": 1}
        assert "RuntimeError: bug" in caplog.text
        await close(a, b)

    virtually(run)


def test_a_second_close_waits_for_one_that_was_cancelled(tmp_path: Path) -> None:
    async def scenario() -> None:
        a, b = await pair(tmp_path)
        sockets = [connection.socket for connection in a.transport._connections]
        first = asyncio.create_task(a.transport.close())
        await asyncio.sleep(0)
        first.cancel()
        await a.transport.close()
        assert [sock.fileno() for sock in sockets] == [-1, -1]
        await b.transport.close()

    asyncio.run(scenario())
