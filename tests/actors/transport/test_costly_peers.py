"""A member that floods another one costs it a limited amount of memory, time and connections."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from actors.transport.connections import peer_usage
from actors.transport.connections.intake import MAX_FULL_S
from actors.transport.connections.profile import PROFILES
from actors.transport.link_table import MAX_WITHOUT_HELLO
from actors.transport.links import link
from actors.transport.security.identity import Owner
from actors.transport.wire.schema import Lane
from tests.actors.transport.helpers import BackgroundBulk, Bulk, Node, Note, chat, close, invite, pair, soon, start
from tests.actors.transport.test_unauthorised import raw_tls
from tests.actors.transport.virtual import now, passes, virtually

MIB = 1 << 20


def kept(node: Node, other: Node, lane: Lane = Lane.BULK) -> int:
    return node.transport.usage_of(other.peer.peer_id).kept[lane].used


async def send_bulk(a: Node, b: Node, numbers: range, kind: Callable[[int], Any] = Bulk) -> None:
    for number in numbers:
        await a.transport.send(b.peer.peer_id, kind(number), [np.zeros(MIB, np.uint8)], deadline=soon())


def test_tensors_wait_at_the_sender_while_the_receiver_has_no_room(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path, max_kept=4 * MIB)
        await send_bulk(a, b, range(12))
        await b.events.message_count(4)
        await passes(5.0)
        assert 4 <= len(b.events.messages) <= 5, "the next ones are not read"
        assert kept(b, a) >= 4 * MIB
        await chat(a, b, "control messages pass")
        for count in (8, 12):
            b.events.messages[:] = [(peer, message, ()) for peer, message, _ in b.events.messages]
            await b.events.until(lambda count=count: len(b.events.messages) >= count, f"message {count}")
        numbers = [message.number for _, message, _ in b.events.messages if isinstance(message, Bulk)]
        assert numbers == list(range(len(numbers)))
        assert b.transport.refused == {}
        await close(a, b)

    virtually(run)


@pytest.mark.slow
def test_tensors_are_refused_if_there_is_no_room_for_long(tmp_path: Path) -> None:
    """What frees the memory may wait behind them."""

    async def run() -> None:
        a, b = await pair(tmp_path, max_kept=4 * MIB)
        await send_bulk(a, b, range(8))
        await passes(0.9 * MAX_FULL_S)
        assert b.transport.refused == {}
        await b.events.until(lambda: b.transport.refused.get("not-admitted", 0) >= 3, "being refused")
        assert "still take 4 MiB here" in b.events.refusals[0][1]
        await send_bulk(a, b, range(8, 10), BackgroundBulk)
        await b.events.until(lambda: b.events.messages[-1][1] == BackgroundBulk(9), "what was asked for")
        b.events.messages.clear()
        await send_bulk(a, b, range(10, 12))
        await b.events.message_count(2)
        await close(a, b)

    virtually(run)


def test_control_messages_are_refused_while_many_are_kept(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path, max_kept=MIB)
        for _ in range(40):
            await a.transport.send(b.peer.peer_id, Note("x" * 4000), deadline=soon())
        await b.events.until(lambda: b.transport.refused.get("not-admitted", 0) >= 20, "being refused")
        assert MIB <= kept(b, a, Lane.CONTROL) < 1.2 * MIB
        b.events.messages.clear()
        await chat(a, b, "there is room again")
        assert a.events.downs == b.events.downs == []
        await close(a, b)

    virtually(run)


def test_a_peer_that_sends_too_many_messages_is_read_slowly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_usage, "WORK_PER_S", 50.0)
    monkeypatch.setattr(peer_usage, "WORK_AT_ONCE", 200.0)
    monkeypatch.setattr(peer_usage, "SLOWED_S", 1.0)
    for profile in PROFILES.values():
        assert link._SILENT * profile.silence_s > peer_usage.MAX_PAUSE_S, "or a paused connection would be replaced"

    async def run() -> None:
        a, b = await pair(tmp_path, profile=PROFILES["lan"])
        began = now()
        for number in range(1000):
            await a.transport.send(b.peer.peer_id, Note(str(number)), deadline=soon())
        await b.events.message_count(1000)
        await chat(a, b, "later")
        assert now() - began > 1.5
        assert b.events.slowed == [a.peer.peer_id], "the user hears of it once"
        assert a.events.downs == b.events.downs == [], "the link stays up"
        await close(a, b)

    virtually(run)


def test_a_key_has_a_limited_number_of_connections_without_a_hello(tmp_path: Path) -> None:
    async def run() -> None:
        owner = Owner.create(tmp_path / "owner")
        a, eve = await start(owner, tmp_path, "ann"), invite(owner, tmp_path, "eve")
        opened = [await raw_tls(eve, a.peer.address) for _ in range(MAX_WITHOUT_HELLO + 3)]
        await a.events.until(lambda: a.transport.refused.get("too-many-connections") == 3, "three refusals")
        async with asyncio.timeout(5):
            for reader, _ in opened[:3]:
                with contextlib.suppress(ConnectionError):
                    assert await reader.read() == b""
        assert len(list(a.transport._connections)) == MAX_WITHOUT_HELLO
        for _, writer in opened:
            writer.transport.abort()
        await close(a)

    virtually(run)
