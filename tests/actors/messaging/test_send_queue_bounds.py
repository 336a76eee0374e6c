"""Which queue a message waits in, how long a queue may be, and what happens to messages that are not sent."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Any

import numpy as np
import pytest

from actors.messaging import send_queues
from actors.messaging.registry import BACKGROUND, CONTROL
from actors.messaging.send_queues import Priority, SendQueues
from actors.steps.consensus.membership_messages import Abort
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.pipeline.messages import Forward
from actors.steps.recovery.transfer_messages import StateChunk, TransferKind
from actors.steps.shared.shard_jobs import Payload, Purpose, TokensOf
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.errors import LinkError
from actors.transport.wire.values import Array

TENSOR: Payload = (np.zeros(2, np.float32),)
EMPTY: Payload = (np.zeros(0, np.float32),)
TOKENS = TokensOf(0, 1, Purpose.TRAIN)


def forward(index: int) -> Forward:
    """An activation."""
    return Forward(0, index, Purpose.TRAIN, 1, PlannedRoute((9, 0, 1), "ann", ()))


def chunk(number: int) -> StateChunk:
    """A piece of a state."""
    return StateChunk(TransferKind.STATE, 0, number)


def bare(kind: type[Any]) -> object:
    """A message without its fields, which its priority does not depend on."""
    return object.__new__(kind)


@pytest.mark.parametrize("kind", CONTROL, ids=lambda kind: kind.__name__)
def test_a_message_without_tensors_is_control(kind: type[Any]) -> None:
    assert Priority.of(bare(kind), ()) is Priority.CONTROL


@pytest.mark.parametrize("payload", [TENSOR, EMPTY, TOKENS], ids=["a tensor", "one without elements", "tokens"])
def test_a_message_with_tensors_is_bulk(payload: Payload) -> None:
    assert Priority.of(forward(0), payload) is Priority.BULK


@pytest.mark.parametrize("payload", [(), TENSOR, TOKENS])
@pytest.mark.parametrize("kind", BACKGROUND, ids=lambda kind: kind.__name__)
def test_state_chunks_are_background_messages_with_any_payload(kind: type[Any], payload: Payload) -> None:
    assert Priority.of(bare(kind), payload) is Priority.BACKGROUND


class Link:
    """A link that sends while its gate is open, and fails for chosen messages."""

    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.sent: list[tuple[str, object, tuple[Array, ...]]] = []
        self.fails: set[object] = set()
        self.deadlines: dict[object, Deadline] = {}

    async def send(self, peer_id: str, message: object, tensors: tuple[Array, ...], *, deadline: Deadline) -> int:
        self.deadlines[message] = deadline
        await self.gate.wait()
        if message in self.fails:
            raise LinkError(peer_id, "it was lost")
        self.sent.append((peer_id, message, tensors))
        return 0


class Bench:
    """Send queues in front of this link."""

    def __init__(self) -> None:
        self.link, self.failures = Link(), list[tuple[str, str]]()
        self.tasks: list[asyncio.Task[None]] = []
        self.queues = SendQueues(self.link, self._resolve, self._spawn, lambda *failed: self.failures.append(failed))

    def _resolve(self, payload: Payload) -> tuple[Array, ...]:
        return payload if isinstance(payload, tuple) else (np.arange(3),)

    def _spawn(self, running: Any) -> None:
        self.tasks.append(asyncio.get_running_loop().create_task(running))

    async def settle(self) -> None:
        """Let every queue send what it can."""
        for _ in range(40):
            await asyncio.sleep(0)


def on_a_bench(scene: Callable[[Bench], Awaitable[None]]) -> None:
    """Run a scene, and cancel the tasks that still wait."""

    async def run() -> None:
        bench = Bench()
        await scene(bench)
        for task in bench.tasks:
            task.cancel()
        await asyncio.gather(*bench.tasks, return_exceptions=True)

    asyncio.run(run())


def test_each_queue_of_a_peer_keeps_its_order() -> None:
    async def scene(bench: Bench) -> None:
        for number in range(3):
            bench.queues.put("bob", chunk(number), TENSOR)
            bench.queues.put("bob", forward(number), TENSOR)
        bench.link.gate.set()
        await bench.settle()
        sent = [message for _, message, _ in bench.link.sent]
        assert [one for one in sent if isinstance(one, StateChunk)] == [chunk(number) for number in range(3)]
        assert [one for one in sent if isinstance(one, Forward)] == [forward(number) for number in range(3)]
        assert len(bench.tasks) == 2, "one task a queue, and a queue for each rank that is used"

    on_a_bench(scene)


def test_tokens_are_looked_up_when_they_are_sent() -> None:
    async def scene(bench: Bench) -> None:
        bench.queues.put("bob", forward(0), TOKENS)
        bench.queues.put("bob", forward(1), TENSOR)
        bench.link.gate.set()
        await bench.settle()
        tokens, tensor = (tensors for _, _, tensors in bench.link.sent)
        assert tokens[0].tolist() == [0, 1, 2] and tensor is TENSOR

    on_a_bench(scene)


def test_a_full_queue_drops_and_reports_further_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_queues, "MAX_QUEUED", 3)

    async def scene(bench: Bench) -> None:
        bench.queues.put("bob", forward(0), TENSOR)
        await bench.settle()  # it is with the link: the queue is empty again
        for number in range(1, 6):
            bench.queues.put("bob", forward(number), TENSOR)
        assert bench.failures == [("bob", "3 messages wait for it: the link is too slow")] * 2
        bench.queues.put("bob", Abort("another queue"), ())
        bench.queues.put("cy", forward(9), TENSOR)
        assert len(bench.failures) == 2
        bench.link.gate.set()
        await bench.settle()
        bulk = [message for peer, message, _ in bench.link.sent if peer == "bob" and isinstance(message, Forward)]
        assert bulk == [forward(number) for number in range(4)]

    on_a_bench(scene)


def test_the_bytes_that_wait_for_one_peer_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_queues, "MAX_QUEUED_BYTES", 3 << 20)
    large: Payload = (np.zeros(1 << 20, np.uint8),)

    async def scene(bench: Bench) -> None:
        bench.queues.put("bob", forward(0), large)
        await bench.settle()  # it is with the link: the queue is empty again
        for number in range(1, 6):
            bench.queues.put("bob", forward(number), large)
        assert bench.failures == [("bob", "3 MiB of tensors wait for it: the link is too slow")] * 2
        bench.link.gate.set()
        await bench.settle()
        bench.queues.put("bob", forward(6), (np.zeros(9 << 20, np.uint8),))
        await bench.settle()
        assert [message for _, message, _ in bench.link.sent] == [forward(number) for number in (0, 1, 2, 3, 6)]

    on_a_bench(scene)


def test_a_failed_message_is_reported_and_the_next_one_is_sent() -> None:
    async def scene(bench: Bench) -> None:
        bench.link.fails = {forward(0)}
        bench.link.gate.set()
        for number in range(2):
            bench.queues.put("bob", forward(number), TENSOR)
        await bench.settle()
        assert [message for _, message, _ in bench.link.sent] == [forward(1)]
        ((peer, reason),) = bench.failures
        assert peer == "bob" and "it was lost" in reason

    on_a_bench(scene)


def test_all_but_background_messages_have_a_deadline() -> None:
    async def scene(bench: Bench) -> None:
        plan = Abort("a plan")
        for message, payload in ((chunk(0), TENSOR), (forward(0), TENSOR), (plan, ())):
            bench.queues.put("bob", message, payload)
        await bench.settle()
        assert bench.link.deadlines[chunk(0)] == Deadline.never()
        assert math.isfinite(bench.link.deadlines[forward(0)].at) and math.isfinite(bench.link.deadlines[plan].at)

    on_a_bench(scene)


def test_a_lost_peer_s_queues_end_and_a_new_one_begins_for_it() -> None:
    async def scene(bench: Bench) -> None:
        bench.link.gate.set()
        bench.queues.put("bob", forward(0), TENSOR)
        bench.queues.put("cy", forward(1), TENSOR)
        await bench.settle()
        bench.link.gate.clear()
        bench.queues.drop("bob")
        bench.queues.drop("unknown")
        await bench.settle()
        assert [task.done() for task in bench.tasks] == [True, False]
        bench.queues.put("bob", forward(2), TENSOR)
        bench.queues.put("cy", forward(3), TENSOR)
        bench.link.gate.set()
        await bench.settle()
        assert len(bench.tasks) == 3
        assert {(peer, message) for peer, message, _ in bench.link.sent[2:]} == {
            ("bob", forward(2)),
            ("cy", forward(3)),
        }

    on_a_bench(scene)


def test_a_full_queue_is_emptied_when_its_peer_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_queues, "MAX_QUEUED", 2)

    async def scene(bench: Bench) -> None:
        for number in range(4):
            bench.queues.put("bob", forward(number), TENSOR)
            await bench.settle()
        (waiting,) = bench.queues._queues.values()
        bench.queues.drop("bob")
        assert len(waiting) == 1, "its end alone"
        bench.link.gate.set()
        await bench.settle()
        assert [message for _, message, _ in bench.link.sent] == [forward(0)] and bench.tasks[0].done()

    on_a_bench(scene)
