"""The send queues of a peer do not wait for each other."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Coroutine
from typing import Any

import numpy as np
import pytest

from actors.messaging.registry import BACKGROUND, build_registry
from actors.messaging.send_queues import SendLimits, SendQueues
from actors.steps.consensus.membership_messages import Abort
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.pipeline.messages import Forward
from actors.steps.recovery.transfer_messages import StateChunk, TransferKind
from actors.steps.shared.shard_jobs import Payload, Purpose
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.errors import LinkError, WireError
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Array

PART: Payload = (np.zeros(3, np.float32),)
ACTIVATION = Forward(0, 0, Purpose.TRAIN, 1, PlannedRoute((9, 0, 1), "ann", ()))
PLAN = Abort("as good as any message without tensors")


class FullLink:
    """A link that is full for some kinds of messages until the test opens it."""

    def __init__(self, *full: type[Any]) -> None:
        self.full = full
        self.sent: list[tuple[str, object]] = []
        self.deadlines: dict[type[Any], Deadline] = {}
        self.open = asyncio.Event()
        self.lost = False
        self.refused: WireError | None = None

    async def send(self, peer_id: str, message: object, tensors: tuple[Array, ...], *, deadline: Deadline) -> int:
        self.deadlines[type(message)] = deadline
        if isinstance(message, self.full):
            await self.open.wait()
        if self.refused is not None:
            raise self.refused
        if self.lost:
            raise LinkError(peer_id, "it was lost")
        self.sent.append((peer_id, message))
        return 0


class Bench:
    """Send queues in front of this link."""

    def __init__(self, *full: type[Any]) -> None:
        self.link = FullLink(*full)
        self.failures: list[tuple[str, str]] = []
        self._tasks: list[asyncio.Task[None]] = []
        self.outgoing = SendQueues(
            self.link,
            lambda payload: payload if isinstance(payload, tuple) else (),
            self._spawn,
            lambda peer, reason: self.failures.append((peer, reason)),
        )

    def _spawn(self, running: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(asyncio.get_running_loop().create_task(running))

    async def settle(self) -> None:
        """Let every queue send what it can; each turn of the loop moves a message by one step."""
        for _ in range(20):
            await asyncio.sleep(0)

    @property
    def running(self) -> int:
        return sum(not task.done() for task in self._tasks)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def state(chunk: int) -> StateChunk:
    return StateChunk(TransferKind.STATE, 0, chunk)


def test_a_state_transfer_that_waits_delays_no_other_queue() -> None:
    async def run() -> None:
        bench = Bench(*BACKGROUND)
        for number in range(2):
            bench.outgoing.put("bob", state(number), PART)
        bench.outgoing.put("bob", ACTIVATION, PART)
        bench.outgoing.put("bob", PLAN, ())
        bench.outgoing.put("cy", ACTIVATION, PART)
        await bench.settle()
        assert len(bench.link.sent) == 3
        assert set(bench.link.sent) == {("bob", ACTIVATION), ("bob", PLAN), ("cy", ACTIVATION)}
        bench.link.open.set()
        await bench.settle()
        assert bench.link.sent[3:] == [("bob", state(0)), ("bob", state(1))]
        assert bench.link.deadlines[StateChunk] == Deadline.never()
        assert bench.link.deadlines[Forward] != Deadline.never()
        assert not bench.failures
        await bench.close()

    asyncio.run(run())


def test_a_queue_lets_go_of_what_it_has_sent() -> None:
    async def run() -> None:
        bench, average = Bench(), np.zeros(8, np.float32)
        kept = weakref.ref(average)
        bench.outgoing.put("bob", ACTIVATION, (average[:2],))
        del average
        await bench.settle()
        assert bench.link.sent and kept() is None
        await bench.close()

    asyncio.run(run())


def test_an_activation_that_waits_delays_neither_plans_nor_states() -> None:
    async def run() -> None:
        bench = Bench(Forward)
        for message, payload in ((ACTIVATION, PART), (PLAN, ()), (state(0), PART)):
            bench.outgoing.put("bob", message, payload)
        await bench.settle()
        assert {type(message) for _, message in bench.link.sent} == {Abort, StateChunk}
        await bench.close()

    asyncio.run(run())


def test_a_message_that_can_never_be_sent_is_an_error_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    async def run() -> None:
        bench = Bench()
        bench.link.refused = WireError("oversized-header", "a header of 9 bytes, at most 8")
        bench.outgoing.put("bob", PLAN, ())
        await bench.settle()
        bench.link.refused = None
        bench.outgoing.put("bob", PLAN, ())
        await bench.settle()
        assert bench.link.sent == [("bob", PLAN)]
        await bench.close()

    asyncio.run(run())
    (record,) = caplog.records
    assert (record.levelname, record.getMessage()) == (
        "ERROR",
        "Abort cannot be sent: oversized-header: a header of 9 bytes, at most 8",
    )


def test_all_queues_of_a_lost_peer_are_emptied() -> None:
    async def run() -> None:
        bench = Bench(object)
        for _ in range(3):
            for message, payload in ((ACTIVATION, PART), (PLAN, ()), (state(0), PART)):
                bench.outgoing.put("bob", message, payload)
        await bench.settle()
        bench.outgoing.drop("bob")
        bench.link.lost = True
        bench.link.open.set()
        await bench.settle()
        assert len(bench.failures) == 3, "one of each queue was with the link already"
        bench.link.lost = False
        bench.outgoing.put("bob", state(7), PART)
        await bench.settle()
        assert bench.link.sent == [("bob", state(7))]
        await bench.close()

    asyncio.run(run())


def test_peers_that_come_and_go_leave_no_queues_behind() -> None:
    async def run() -> None:
        bench = Bench()
        for number in range(5):
            bench.outgoing.put(f"peer-{number}", PLAN, ())
            await bench.settle()
            bench.outgoing.drop(f"peer-{number}")
        await bench.settle()
        assert len(bench.link.sent) == 5
        assert bench.running == 0
        await bench.close()

    asyncio.run(run())


def test_state_chunks_are_background_messages_of_the_bulk_lane() -> None:
    registry = build_registry()
    kind = registry.kind_of(state(0))
    assert kind.background and kind.lane is Lane.BULK
    assert {kind.cls for kind in registry._by_kind.values() if kind.background} == set(BACKGROUND)


def test_large_activations_all_wait_and_what_is_dropped_beyond_them_is_reported() -> None:
    async def run() -> None:
        activation, dropped = np.broadcast_to(np.uint8(0), (200 << 20,)), []
        limits = SendLimits.of(activation.nbytes, microbatches=8)
        queues = SendQueues(
            None, None, lambda work: work.close(), lambda *_: None, lambda *x: dropped.append(x), limits
        )
        for _ in range(17):
            queues.put("bob", PLAN, (activation,))
        assert dropped == [("bob", "3200 MiB of tensors wait for it: the link is too slow")]

    asyncio.run(run())
