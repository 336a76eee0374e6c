"""A participant whose steps are only their averages: the product's runtime, protocol and transport, without torch."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from multiprocessing.queues import Queue
from pathlib import Path
from threading import Barrier

import numpy as np

from actors.faults.hook import FaultHook
from actors.faults.trigger import phases_of
from actors.interface.fault_schedule import StepPhase
from actors.interface.spec import ParticipantSpec
from actors.messaging.receiver import Receiver
from actors.messaging.registry import build_registry
from actors.messaging.tensor_admission import most_kept
from actors.participant.event_log import EventLog
from actors.participant.mesh_actor import KEPT_HEAP
from actors.participant.runtime import Endpoint, ParticipantRuntime
from actors.shards.group import BuiltStage
from actors.shards.operations import Answer, Operation
from actors.shards.shared_vectors import SharedVectors
from actors.steps.shared import effects, events
from actors.transport.connections.profile import PROFILES
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity
from actors.transport.tcp import TcpTransport
from benchmarks.open.sockets.paced_shards import Pace, PacedShards
from sharding.zero.heap import keep_heap

ADDRESS = "address.txt"
TIMEOUT_S = 120.0


@dataclass(frozen=True)
class Clocks:
    """A moment in one process."""

    wall: float
    """By the machine's monotonic clock, which all processes share."""
    process: float
    """The processor time of all its threads."""
    thread: float
    """That of the thread which looks."""

    @classmethod
    def now(cls) -> Clocks:
        """Read them."""
        return cls(time.monotonic(), time.process_time(), time.thread_time())


Span = tuple[Clocks, Clocks]
"""Begin and end of a round at one replica."""


@dataclass(frozen=True)
class Turns:
    """Lets our replicas and gloo's take turns. Each process waits at the barrier at its start, and twice a round."""

    barrier: Barrier
    rounds: int
    results: Queue[tuple[str, list[Span]]]
    """Takes `average` or `gloo`, and a process's rounds."""


class _Stopwatch(FaultHook):
    """Times each average from the export of the gradient until this replica is ready to commit."""

    def __init__(self) -> None:
        self.spans: list[Span] = []
        self.began: Clocks | None = None

    def before(self, effect: effects.Effect, step: int, *, leads: bool) -> None:
        """The leader is ready when it proposes the step, so after all others."""
        if self.began is not None and StepPhase.PREPARED in phases_of(effect):
            self.spans.append((self.began, Clocks.now()))
            self.began = None


class _FixedGradient(PacedShards):
    """Shards that take no time. Their gradient lies in shared memory, as a ShardActor's does."""

    def __init__(
        self, spec: ParticipantSpec, length: int, turns: Turns, watch: _Stopwatch, done: asyncio.Future[None]
    ) -> None:
        super().__init__(spec, Pace(0.0, 0.0, 0.0, 0.0, 0.0))
        self._length = length
        self._turns = turns
        self._watch = watch
        self._done = done
        self._vectors = SharedVectors()

    async def build(self) -> BuiltStage:
        """Describe a stage of this length."""
        return replace(await super().build(), gradient_length=self._length)

    def submit(self, operation: Operation) -> Awaitable[Answer]:
        """Start an operation, and check the sum that an update is given."""
        if isinstance(operation, effects.ApplyUpdate) and not self._done.done():
            assert isinstance(operation.average, np.ndarray)
            replicas = self._spec.layout.replicas
            if not operation.average.min() == operation.average.max() == sum(range(1, replicas + 1)):
                self._done.set_exception(RuntimeError("the sum is wrong"))
            elif len(self._watch.spans) == self._turns.rounds:
                self._done.set_result(None)
        answer = super().submit(operation)
        return self._export_in_turn(answer) if isinstance(operation, effects.ExportGradient) else answer

    async def _export_in_turn(self, answer: Awaitable[Answer]) -> Answer:
        exported = await answer
        assert isinstance(exported, events.GradientExported)
        values = self._vectors.new(self._length)
        values.fill(self._spec.replica + 1)
        await asyncio.to_thread(self._turns.barrier.wait)
        await asyncio.to_thread(self._turns.barrier.wait)  # gloo has had its turn
        self._watch.began = Clocks.now()
        return replace(exported, values=values)


def take_part(spec: ParticipantSpec, length: int, turns: Turns) -> None:
    """Average a vector of this many elements in each round; the body of a process."""
    keep_heap(KEPT_HEAP)
    asyncio.run(_take_part(spec, length, turns))


async def _take_part(spec: ParticipantSpec, length: int, turns: Turns) -> None:
    folder = Path(spec.folder)
    identity = Identity.load_or_create(folder)
    log = EventLog(spec.name)
    receiver = Receiver(log.add)
    profile = PROFILES[spec.mesh.profile]
    transport = TcpTransport(
        identity, spec.run_id, build_registry(), receiver, profile, max_kept=most_kept(spec), gossip=receiver.gossip
    )
    endpoint = Endpoint(transport, receiver, await transport.listen("127.0.0.1", 0))
    (folder / ADDRESS).write_text(endpoint.address)
    await asyncio.to_thread(turns.barrier.wait)
    watch = _Stopwatch()
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def make_shards(served: ParticipantSpec, on_lost: Callable[[str], None], number: int) -> _FixedGradient:
        return _FixedGradient(served, length, turns, watch, done)

    crypto = RunCrypto(identity, spec.run_id)
    runtime = ParticipantRuntime(spec, endpoint, crypto, log, make_shards, make_faults=lambda spec, victim: watch)
    runtime.start(tuple(path.read_text() for path in folder.parent.glob(f"*/{ADDRESS}")))
    while not done.done():
        rounds = len(watch.spans)
        await asyncio.wait([done], timeout=TIMEOUT_S)
        if not done.done() and len(watch.spans) == rounds:
            raise TimeoutError(f"{spec.name} has finished no round for {TIMEOUT_S:g} s")
    done.result()
    turns.results.put(("average", watch.spans))
    await asyncio.sleep(TIMEOUT_S)  # others may still need its vote; the benchmark ends all processes
