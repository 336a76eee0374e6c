"""Background messages: they yield to ordinary ones, keep their place once started, and have their own budget."""

from __future__ import annotations

import asyncio
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.transport.connections.messages import LINK_MESSAGES, Goodbye
from actors.transport.links.outbox import Outbox, OutboxDropped, OutboxFull
from actors.transport.security.identity import Owner
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.errors import LinkError, WireError
from actors.transport.wire.frame import Frame, build
from actors.transport.wire.parser import FrameParser
from tests.actors.transport.helpers import (
    REGISTRY,
    TIMEOUT_S,
    BackgroundBulk,
    Bulk,
    Node,
    close,
    introduce,
    pair,
    start,
)
from tests.actors.transport.virtual import virtually
from tests.actors.transport.wire.test_frame import Sink

AMPLE = 1 << 20


def soon() -> Deadline:
    return Deadline.after(TIMEOUT_S)


def frame(message: Bulk | BackgroundBulk, size: int = 1000) -> Frame:
    return build(REGISTRY, message, [np.full(size, message.number % 256, np.uint8)])


class Receiver:
    """An outbox and a receiver that counts complete messages."""

    def __init__(self, limit: int = AMPLE, background_limit: int = AMPLE) -> None:
        self.outbox = Outbox(limit, background_limit)
        self._sink = Sink()
        self._parser = FrameParser(REGISTRY.merged(LINK_MESSAGES), self._sink, AMPLE)

    @property
    def came(self) -> list[object]:
        return [message for message, _ in self._sink.frames]

    @property
    def counted(self) -> int:
        """Count like a link, which does not number unsequenced frames."""
        return sum(isinstance(message, Bulk | BackgroundBulk) for message in self.came)

    async def put(self, *messages: Bulk | BackgroundBulk) -> None:
        for message in messages:
            await self.outbox.put(frame(message), Deadline.after(0))

    def carry(self, limit: int = AMPLE, pieces: int = -1) -> None:
        """Deliver this many pieces, or all."""
        while pieces and (piece := self.outbox.next_piece(limit)) is not None:
            self._parser.feed(piece)
            pieces -= 1

    def breaks(self) -> None:
        """Drop a partly received message, and continue after the complete ones."""
        self._parser = FrameParser(REGISTRY.merged(LINK_MESSAGES), self._sink, AMPLE)
        self.outbox.resume(self.counted)


# --- order -------------------------------------------------------------------------------------------------------


def test_a_background_message_starts_only_when_no_ordinary_one_waits() -> None:
    async def run() -> None:
        line = Receiver()
        await line.put(BackgroundBulk(1), BackgroundBulk(2), Bulk(1), Bulk(2))
        line.carry()
        assert line.came == [Bulk(1), Bulk(2), BackgroundBulk(1), BackgroundBulk(2)]
        assert line.outbox.idle

    asyncio.run(run())


def test_a_started_background_message_is_finished_and_the_next_one_yields() -> None:
    async def run() -> None:
        line = Receiver()
        await line.put(BackgroundBulk(1), BackgroundBulk(2))
        line.carry(limit=5, pieces=1)
        await line.put(Bulk(1))
        line.outbox.put_unsequenced(build(LINK_MESSAGES, Goodbye()))
        line.carry(limit=5)
        assert line.came == [BackgroundBulk(1), Goodbye(), Bulk(1), BackgroundBulk(2)]

    asyncio.run(run())


def test_an_outbox_with_a_background_message_is_not_idle() -> None:
    async def run() -> None:
        line = Receiver()
        await line.put(BackgroundBulk(1))
        assert not line.outbox.idle
        line.outbox.ack(0)
        with pytest.raises(WireError, match="bad-ack"):
            line.outbox.ack(1)  # it has not begun
        line.carry()
        assert line.outbox.idle
        assert line.outbox.queued_bytes == frame(BackgroundBulk(1)).nbytes
        line.outbox.ack(1)
        assert line.outbox.queued_bytes == 0

    asyncio.run(run())


def test_after_a_break_started_messages_are_repeated_in_their_order() -> None:
    async def run() -> None:
        line = Receiver()
        await line.put(Bulk(1), BackgroundBulk(1), BackgroundBulk(2))
        line.carry(pieces=2)
        await line.put(Bulk(2))
        line.carry(limit=5, pieces=1)
        line.outbox.resume(1)  # the receiver has Bulk(1); the background message is lost, Bulk(2) incomplete
        await line.put(Bulk(3))
        again = []
        while (piece := line.outbox.next_piece(AMPLE)) is not None:
            again.append(bytes(piece))
        expected = [BackgroundBulk(1), Bulk(2), Bulk(3), BackgroundBulk(2)]
        assert b"".join(again) == b"".join(bytes(part) for each in expected for part in frame(each).buffers)
        line.outbox.ack(5)
        assert line.outbox.queued_bytes == 0

    asyncio.run(run())


STEPS = st.lists(st.sampled_from(["bulk", "spare", "carry", "ack", "break"]), max_size=60)


@settings(max_examples=200, deadline=None)
@given(STEPS, st.integers(1, 1500))
@pytest.mark.slow
def test_any_interleaving_loses_and_repeats_no_message(steps: list[str], limit: int) -> None:
    async def run() -> None:
        line, bulk, spare = Receiver(), 0, 0
        for step in steps:
            match step:
                case "bulk":
                    await line.put(Bulk(bulk := bulk + 1))
                case "spare":
                    await line.put(BackgroundBulk(spare := spare + 1))
                case "carry":
                    line.carry(limit, pieces=3)
                case "ack":
                    line.outbox.ack(line.counted)
                case _:
                    line.breaks()
        line.carry(limit)
        assert [each for each in line.came if isinstance(each, Bulk)] == [Bulk(n + 1) for n in range(bulk)]
        assert [each for each in line.came if isinstance(each, BackgroundBulk)] == [
            BackgroundBulk(n + 1) for n in range(spare)
        ]
        line.outbox.ack(line.counted)
        assert line.outbox.idle
        assert line.outbox.queued_bytes == 0

    asyncio.run(run())


# --- budgets ----------------------------------------------------------------------------------------------------


def test_each_class_has_its_own_budget() -> None:
    async def run() -> None:
        line = Receiver(2500, 2500)
        await line.put(BackgroundBulk(1), BackgroundBulk(2))
        with pytest.raises(OutboxFull):
            await line.put(BackgroundBulk(3))
        await line.put(Bulk(1), Bulk(2))
        with pytest.raises(OutboxFull):
            await line.put(Bulk(3))
        line.carry()
        line.outbox.ack(2)
        await line.put(Bulk(3))
        with pytest.raises(OutboxFull):
            await line.put(BackgroundBulk(3))  # sent, but not acknowledged
        waiting = asyncio.create_task(line.outbox.put(frame(BackgroundBulk(3)), soon()))
        await asyncio.sleep(0)
        line.outbox.ack(3)
        await waiting
        line.carry()
        assert line.came == [Bulk(1), Bulk(2), BackgroundBulk(1), BackgroundBulk(2), Bulk(3), BackgroundBulk(3)]

    asyncio.run(run())


def test_background_messages_yield_to_senders_that_wait_for_room() -> None:
    async def run() -> None:
        line = Receiver(2500, 2500)
        await line.put(Bulk(1), Bulk(2), BackgroundBulk(1))
        waiting = asyncio.create_task(line.outbox.put(frame(Bulk(3)), soon()))
        await asyncio.sleep(0)
        line.carry()
        assert line.came == [Bulk(1), Bulk(2)]
        assert not line.outbox.idle
        line.outbox.ack(1)
        await waiting
        line.carry()
        assert line.came[2:] == [Bulk(3), BackgroundBulk(1)]

    asyncio.run(run())


def test_drop_removes_background_messages_and_wakes_their_senders() -> None:
    async def run() -> None:
        line = Receiver(0, 0)
        await line.put(BackgroundBulk(1))
        line.carry()
        line.outbox.ack(1)
        await line.put(BackgroundBulk(2))
        waiting = asyncio.create_task(line.outbox.put(frame(BackgroundBulk(3)), soon()))
        await asyncio.sleep(0)
        line.outbox.drop()
        with pytest.raises(OutboxDropped):
            await waiting
        assert line.outbox.idle
        assert line.outbox.queued_bytes == 0
        await line.put(BackgroundBulk(4))
        line.carry()
        assert line.came == [BackgroundBulk(1), BackgroundBulk(4)]
        line.outbox.ack(1)  # counted from zero
        assert line.outbox.queued_bytes == 0

    asyncio.run(run())


# --- links -------------------------------------------------------------------------------------------------------


async def send(
    one: Node, other: Node, message: Bulk | BackgroundBulk, size: int = AMPLE, within: Deadline | None = None
) -> None:
    tensor = np.full(size, message.number, np.uint8)
    await one.transport.send(other.peer.peer_id, message, [tensor], deadline=within or soon())


def test_a_link_sends_background_messages_last(tmp_path: Path) -> None:
    async def run() -> None:
        owner = Owner.create(tmp_path / "owner")
        a, b = [await start(owner, tmp_path, name) for name in ("ann", "bob")]
        a.transport.set_members({b.peer.peer_id: b.peer})  # no link forms yet: the peer has no members
        for number in range(3):
            await send(a, b, BackgroundBulk(number))
        with pytest.raises(LinkError, match=r"bob: its background queue was full.*of 4194304 bytes"):
            await send(a, b, BackgroundBulk(9), within=Deadline.after(5))
        for number in range(5):
            await send(a, b, Bulk(number))
        introduce(a, b)
        await b.events.message_count(8)
        came = [message for _, message, _ in b.events.messages]
        assert came == [*(Bulk(number) for number in range(5)), *(BackgroundBulk(number) for number in range(3))]
        await close(a, b)

    virtually(run)


def test_a_broken_link_loses_and_repeats_no_message_of_either_class(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        count = 20
        for number in range(count):
            await send(a, b, BackgroundBulk(number))
            await send(a, b, Bulk(number))
            if number % 6 == 5:
                for connection in list(a.transport._connections):
                    connection.abort("cut by the test")
        await b.events.message_count(2 * count)
        for kind in (Bulk, BackgroundBulk):
            got = [(message, tensors) for _, message, tensors in b.events.messages if isinstance(message, kind)]
            assert [message for message, _ in got] == [kind(number) for number in range(count)]
            assert all((tensors[0] == message.number).all() for message, tensors in got)
        assert a.events.downs == b.events.downs == []
        await close(a, b)

    virtually(run)
