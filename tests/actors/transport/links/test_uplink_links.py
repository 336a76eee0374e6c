"""Background messages yield to ordinary messages of other links: on sockets, with and without shaping."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from actors.transport.emulation.shaping import Shape
from actors.transport.links.lane import LinkLane
from actors.transport.links.outbox import Outbox
from actors.transport.security.identity import Owner
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.frame import Frame
from actors.transport.wire.schema import Lane
from tests.actors.transport.helpers import QUICK, TIMEOUT_S, BackgroundBulk, Bulk, Node, Note, close, connected, start

LONGER = 10 * TIMEOUT_S
"""Longer than any test, so that this wait never ends by itself."""
QUIET = replace(QUICK, ping_s=LONGER, idle_ping_s=LONGER, silence_s=3 * LONGER, redial_s=LONGER)
"""Without pings, because their acknowledgements would wake lanes."""
SHAPES = pytest.mark.parametrize("shape", [None, Shape(up_mbps=200)], ids=["bare", "shaped"])
SIZE = 1_000_000
"""Bytes of a message. Ten of them do not fit socket buffers."""


class Sender:
    """A participant that sends activations to one peer and chunks of state to another."""

    def __init__(self, node: Node, worker: Node, joiner: Node) -> None:
        self.node, self.worker, self.joiner = node, worker, joiner
        self.uplink = node.transport._uplink
        self.to_worker, self.to_joiner = self.bulk_lane(worker), self.bulk_lane(joiner)
        self.begun: list[str] = []
        """Kinds of messages to both peers, in the order in which they started."""
        for lane in (self.to_worker, self.to_joiner):
            self._note(lane.outbox)

    def bulk_lane(self, peer: Node) -> LinkLane:
        return self.node.transport._links[peer.peer.peer_id].lanes[Lane.BULK]

    def _note(self, outbox: Outbox) -> None:
        begin = outbox._start_next

        def noting() -> Frame | None:
            frame = begin()
            if frame is not None:
                self.begun.append(frame.kind.kind)
            return frame

        outbox._start_next = noting

    async def send(self, activations: int = 0, chunks: int = 0) -> None:
        for number in range(activations):
            await self._send(self.worker, Bulk(number))
        for number in range(chunks):
            await self._send(self.joiner, BackgroundBulk(number))

    async def _send(self, peer: Node, message: Bulk | BackgroundBulk) -> None:
        tensor = np.full(SIZE, message.number, np.uint8)
        within = Deadline.after(TIMEOUT_S)
        await self.node.transport.send(peer.peer.peer_id, message, [tensor], deadline=within)

    def stick(self, stuck: bool) -> None:
        """The worker reads nothing from the bulk lane; its link stays up."""
        connection = self.to_worker.connection
        assert connection is not None
        connection.block(outgoing=stuck, incoming=False)

    async def exchange(self) -> None:
        """Send a note to the worker, so that the event loop runs."""
        peer_id, within = self.worker.peer.peer_id, Deadline.after(TIMEOUT_S)
        await self.node.transport.send(peer_id, Note("still there?"), deadline=within)
        await self.worker.events.message_count(1)


async def sender(folder: Path, shape: Shape | None) -> Sender:
    owner = Owner.create(folder / "owner")
    node = await start(owner, folder, "sender", profile=QUIET, shape=shape)
    worker, joiner = [await start(owner, folder, name, profile=QUIET) for name in ("worker", "joiner")]
    await connected(node, worker, joiner)
    return Sender(node, worker, joiner)


@SHAPES
def test_chunks_for_one_peer_wait_for_activations_to_another(tmp_path: Path, shape: Shape | None) -> None:
    async def run() -> None:
        us = await sender(tmp_path, shape)
        us.uplink.max_wait_s = LONGER
        await us.send(activations=10, chunks=3)
        await us.joiner.events.message_count(3)
        await us.worker.events.message_count(10)
        assert us.begun == ["test.bulk"] * 10 + ["test.spare"] * 3
        await close(us.node, us.worker, us.joiner)

    asyncio.run(run())


@pytest.mark.slow
@SHAPES
def test_chunks_are_sent_although_another_peer_reads_nothing(tmp_path: Path, shape: Shape | None) -> None:
    async def run() -> None:
        us = await sender(tmp_path, shape)
        us.stick(True)
        us.uplink.max_wait_s = LONGER
        await us.send(activations=3, chunks=3)
        await us.exchange()
        assert us.begun == []
        us.uplink.max_wait_s = 0.3  # longer than it takes until a chunk is acknowledged
        us.to_joiner.pump()
        await us.joiner.events.message_count(3)
        assert us.begun == ["test.spare"] * 3
        assert us.to_worker.has_ordinary
        us.stick(False)
        await us.worker.events.message_count(4)
        await close(us.node, us.worker, us.joiner)

    asyncio.run(run())


@pytest.mark.slow
@SHAPES
@pytest.mark.parametrize("end", ["left", "lost", "broken"])
def test_a_closed_link_delays_no_other(tmp_path: Path, shape: Shape | None, end: str) -> None:
    async def run() -> None:
        us = await sender(tmp_path, shape)
        us.uplink.max_wait_s = LONGER
        us.stick(True)
        await us.send(activations=3, chunks=2)
        await us.exchange()
        assert us.begun == []
        match end:
            case "left":
                us.node.transport.set_members({us.joiner.peer.peer_id: us.joiner.peer})
                assert us.uplink._lanes == [us.to_joiner]
            case "lost":
                await us.worker.transport.close()
            case _:
                us.node.transport._blocked = frozenset({us.worker.peer.peer_id})  # it does not form again
                assert us.to_worker.connection is not None
                us.to_worker.connection.abort("cut by the test")
        await us.joiner.events.message_count(2)
        assert us.begun == ["test.spare"] * 2
        await close(us.node, us.worker, us.joiner)

    asyncio.run(run())
