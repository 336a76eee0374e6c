"""The shards of a simulated participant: an engine in this process, whose operations take virtual time.

`SimulatedShards` stands in for the ShardActors. It queues each operation for a simulated duration, and then calls the
real `Shard` code. Faults can kill, pause or slow it down.
"""

from __future__ import annotations

import asyncio
import copy
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, TypeVar

import numpy.typing as npt

from actors.interface.seal_terms import seal_terms
from actors.interface.spec import ParticipantSpec
from actors.shards.extension import ReadParameters, ShardCall
from actors.shards.group import BuiltStage, JobResult, PartFailedError, ShardLostError, ShardTimes
from actors.shards.operations import WRITES, Answer, Operation
from actors.shards.recompute import cost_of
from actors.shards.shard import Shard
from actors.shards.storage.part_saver import describe, encode, saved_inventory
from actors.steps.pipeline.schedules import schedule_of
from actors.steps.shared import effects, events
from actors.steps.shared.shard_jobs import Job, JobKind
from checkpoint.format.names import CheckpointId, PartPlace
from checkpoint.format.slices import TensorSlice, part_of
from checkpoint.storage.store import Store
from checkpoint.write_part import write_in_steps

T = TypeVar("T")
Array = npt.NDArray[Any]
UNEVEN = (0.7, 1.3)
"""Each pass takes a share of its mean time that is drawn from this range."""

# Longest time to build a stage; times to export a vector, to update, and to write one tensor.
BUILD_S = 2.0
EXPORT_S = 0.02
UPDATE_S = 0.05
WRITE_S = 0.05

UPDATES = (
    effects.ApplyUpdate,
    effects.LoadState,
    effects.LoadSnapshot,
    effects.LoadInitialState,
    effects.FetchCheckpoint,
)
"""Operations after which the engine may hold other parameters."""


def _copied(values: Any) -> Any:
    """Return a copy of a tensor or an array. `copy.deepcopy` would copy all of the storage that a tensor views."""
    return values.clone() if hasattr(values, "clone") else copy.copy(values)


class SimulatedShards:
    """Implements `ShardGroup` with one device, whose operations are those of the product's `Shard`.

    Args:
        spec: the participant.
        on_lost: called with a sentence when the device died.
        rng: the source of random durations.
        compute_s: time for a microbatch, forward and backward.
        engine: makes the engine from the spec and a seed.
        on_error: called with what the engine raises, before the participant learns of it.
        on_part_error: called instead for the exception of a user's part, which the run deals with.
    """

    def __init__(
        self,
        spec: ParticipantSpec,
        on_lost: Callable[[str], None],
        rng: random.Random,
        compute_s: float,
        engine: Callable[[ParticipantSpec, int], Any],
        on_error: Callable[[BaseException], None],
        on_part_error: Callable[[Exception], None] = lambda error: None,
    ) -> None:
        self._on_error = on_error
        self._spec = spec
        self._on_lost = on_lost
        self._rng = rng
        self._compute_s = compute_s
        self._loop = asyncio.get_running_loop()
        self._free_at = self._paused_until = 0.0
        self._waiting: dict[asyncio.Future[Any], None] = {}  # ordered, so that a seed replays
        self._closed = False
        self._speed = 1.0
        self._slow_until = 0.0
        self._times = ShardTimes()
        try:
            self.engine = engine(spec, rng.getrandbits(32))
        except BaseException as error:
            on_error(error)
            raise
        self._shard = Shard(spec, 0, self.engine)
        self._shard.errors.on_error = on_part_error

    # --- time ------------------------------------------------------------------------------------------------------

    def _do(self, seconds: float, work: Callable[[], T]) -> asyncio.Future[T]:
        """Queue work of this duration; the future has what it returns or raises."""
        future: asyncio.Future[T] = self._loop.create_future()
        if self._closed:
            future.set_exception(self._lost())
            return future
        self._waiting[future] = None
        self._free_at = max(self._loop.time(), self._free_at) + seconds * self._slowness
        self._loop.call_at(self._free_at, self._finish, future, work)
        return future

    def _finish(self, future: asyncio.Future[T], work: Callable[[], T]) -> None:
        if self._closed or future.done():
            return
        if self._paused_until > self._loop.time():
            self._free_at = max(self._free_at, self._paused_until)
            self._loop.call_at(self._paused_until, self._finish, future, work)
            return
        self._waiting.pop(future, None)
        try:
            future.set_result(work())
        except Exception as error:
            if not isinstance(error, PartFailedError):
                self._on_error(error)
            future.set_exception(error)

    def _lost(self) -> ShardLostError:
        spec = self._spec
        return ShardLostError(f"lost shard 0 of {spec.name} (stage {spec.stage.index}): its process died")

    @property
    def _slowness(self) -> float:
        """How many times as long everything takes now."""
        return self._speed if self._loop.time() < self._slow_until else 1.0

    # --- faults ----------------------------------------------------------------------------------------------------

    def die(self) -> None:
        """Fault injection: the device's process is killed, with all that it held."""
        if not self._closed:
            self.close()
            self._on_lost(str(self._lost()))

    def pause(self, seconds: float) -> None:
        """Fault injection: the device stops for `seconds`."""
        self._paused_until = self._loop.time() + seconds

    def slow_down(self, factor: float, seconds: float) -> None:
        """Fault injection: for `seconds`, jobs take `factor` times as long."""
        self._speed = factor
        self._slow_until = self._loop.time() + seconds

    def release(self) -> None:
        """Close the shards. There is no process to keep."""
        self.close()

    def close(self) -> None:
        """Free the device; operations that wait for it fail with ShardLostError."""
        self._closed = True
        waiting = self._waiting
        self._waiting = {}
        for future in waiting:
            if not future.done():
                future.set_exception(self._lost())
                future.exception()  # there may be no task that waits for it

    # --- work ------------------------------------------------------------------------------------------------------

    async def build(self) -> BuiltStage:
        """Build the stage."""
        engine = self.engine
        count = engine.parameters_count
        state = tuple(map(TensorSlice.of, engine.state_inventory()))
        length = engine.gradient_length
        return await self._do(
            self._rng.uniform(0.1, BUILD_S), lambda: BuiltStage(self._shard.hash_of_new_state(), count, length, state)
        )

    def run(self, job: Job, tensors: tuple[Array, ...]) -> Awaitable[JobResult]:
        """Start a job."""
        seconds = self._compute_s * schedule_of(self._spec.train).cost(job.kind) * self._rng.uniform(*UNEVEN)
        busy = seconds * self._slowness

        def compute() -> JobResult:
            times = self._times
            if job.kind in (JobKind.FORWARD, JobKind.EVALUATE):
                self._times = replace(times, forward=times.forward + busy)
            else:
                self._times = replace(times, backward=times.backward + busy)
            return JobResult(
                *self._shard.compute(job, tensors),
                busy,
                self._times,
                *self._shard.received,
                self._shard.tally,
                self._shard.not_finite,
                self._shard.take_attention_logit(),
                self._shard.take_sums(),
                failure=self._shard.errors.failure,
                origin=self._shard.origin,
            )

        return self._do(seconds, compute)

    def submit(self, operation: Operation) -> Awaitable[Answer]:
        """Start an operation, and return its answer to await.

        Most operations only take their turn in the device's queue. Writes and hashes have a second half,
        `Shard.finish`, which runs beside later operations. A checkpoint's part is copied in the queue, and written
        beside it.
        """
        if isinstance(operation, effects.SavePart):
            drawn = self._do(EXPORT_S, lambda: self._drawn(operation))
            return self._loop.create_task(self._save_part(operation, drawn))
        seconds = UPDATE_S if isinstance(operation, UPDATES) else EXPORT_S
        if isinstance(operation, effects.Discard | effects.Cheat | effects.Steer):
            seconds = 0.0
        elif isinstance(operation, effects.Recompute):
            seconds = self._compute_s * cost_of(operation)
        executed = self._do(seconds, lambda: self._execute(operation))
        beside = isinstance(operation, (*WRITES, effects.HashParameters))
        return self._loop.create_task(self._write(operation, executed)) if beside else executed

    def _execute(self, operation: Operation) -> Answer:
        return self._shard.execute(operation)

    async def _write(self, operation: Operation, executed: Awaitable[Answer]) -> Answer:
        await executed
        await asyncio.sleep(WRITE_S)
        if self._closed:
            raise self._lost()
        try:
            return self._shard.finish(operation)
        except Exception as error:
            self._on_error(error)
            raise

    def call(self, call: ShardCall) -> Awaitable[list[Any]]:
        """Start an extension's work."""
        return self._do(EXPORT_S, lambda: [self._answer(call)])

    def _answer(self, call: ShardCall) -> Any:
        if isinstance(call, ReadParameters):
            return self._shard.read_parameters(call)
        raise ValueError(f"Simulated shards only train, and cannot carry out {type(call).__name__}.")

    # --- parts of checkpoints: the product writes them in a thread, and a world has none -----------------------------

    def _drawn(self, operation: effects.SavePart) -> tuple[Any, Any]:
        """Return the inventory and copies of a part's tensors for a checkpoint.

        They are copied because they share the engine's memory, and the next update may come before they are written.
        """
        state = self.engine.checkpoint_state
        averages = self._spec.saves_averages(operation.commit, ends_early=operation.ends_early)
        inventory = saved_inventory(state, averages=averages, moments=operation.moments)
        names = {piece.name for piece in part_of(inventory, operation.part, operation.parts)}
        return inventory, iter([(piece, _copied(values)) for piece, values in state.named_state(names)])

    async def _save_part(self, operation: effects.SavePart, drawn: Awaitable[tuple[Any, Any]]) -> Answer:
        timeline = operation.timeline
        commit = operation.commit
        part = operation.part
        writer = self._spec.writer_name(operation.parts)
        place = PartPlace(CheckpointId(timeline, commit), self._spec.stage.index, part, operation.parts, writer)
        inventory, tensors = await drawn
        try:
            store = Store.open(self._spec.checkpoint.url)
            steps = write_in_steps(store, place, inventory, tensors, seal=seal_terms(self._spec))
            while True:
                try:
                    next(steps)
                except StopIteration as end:
                    return events.PartSaved(timeline, commit, part, encode(end.value))
                await asyncio.sleep(WRITE_S)
        except Exception as error:  # an error of any store library costs this part, and nothing else
            return events.SaveFailed(timeline, commit, describe(error))
