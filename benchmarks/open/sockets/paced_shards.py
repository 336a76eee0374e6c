"""Shards that compute nothing. They wait for as long as a card would work, and return arrays of the right sizes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import numpy as np

from actors.interface.counted_tokens import split_labels
from actors.interface.spec import ParticipantSpec
from actors.shards.group import Array, BuiltStage, JobResult, ShardTimes
from actors.shards.operations import Answer, Operation
from actors.shards.recompute import cost_of
from actors.steps.recovery.chunking import ChunksInMemory
from actors.steps.shared import effects, events
from actors.steps.shared.arrays import PROJECTIONS, KeptGradient, sum_of_squares
from actors.steps.shared.shard_jobs import COUNTED, Job, JobKind
from checkpoint.format.slices import TensorSlice
from sharding.codecs.formats import Direction, message_format
from sharding.codecs.gradient_layout import gradient_layout

T = TypeVar("T")
STATE = TensorSlice("model.weight", "float32", (1024,), (0,), (1024,))
"""A newcomer fetches this in place of a stage's state, so that it works from the next round on."""


@dataclass(frozen=True)
class Pace:
    """The seconds that one machine takes in one stage."""

    forward_s: float
    backward_s: float
    inner_step_s: float
    export_s: float
    outer_step_s: float


class PacedShards:
    """Implements `ShardGroup` for exact or local steps, without checkpoints and without a codec that learns."""

    def __init__(self, spec: ParticipantSpec, pace: Pace) -> None:
        self._spec = spec
        self._pace = pace
        self._layout = gradient_layout(spec.model, spec.stage, spec.codec)
        self._rng = np.random.default_rng(list(spec.name.encode()))
        self._moved = self._rng.standard_normal(self._layout.length, np.float32)
        self._counted: set[tuple[int, int]] = set()
        self._fresh: set[tuple[int, int]] = set()
        """The forward passes since the last inner step."""
        self._times = ShardTimes()
        self._free_at = 0.0

    async def build(self) -> BuiltStage:
        """Describe the stage."""
        return BuiltStage(self._hash(0), self._layout.parameters, self._layout.length, (STATE,))

    def run(self, job: Job, tensors: tuple[Array, ...]) -> Awaitable[JobResult]:
        """Start a job. All losses are equal."""
        seconds = self._seconds_of(job)
        found: tuple[Array, ...] = ()
        if job.kind is JobKind.FORWARD:
            self._fresh.add((job.step, job.index))
            inputs, _, _ = split_labels(tensors)
            found = (*self._message(Direction.FORWARD), *tensors[len(inputs) :])
            self._times = replace(self._times, forward=self._times.forward + seconds)
        else:
            self._times = replace(self._times, backward=self._times.backward + seconds)
        if job.kind in COUNTED and job.counts:
            self._counted.add((job.step, job.index))
        if job.kind in COUNTED and not self._spec.stage.embedding:
            found = self._message(Direction.BACKWARD)
        return self._after(seconds, JobResult(found, 1.0, seconds, self._times))

    def _seconds_of(self, job: Job) -> float:
        """As in the engine, a backward pass repeats its forward pass if an inner step has come between them."""
        pace = self._pace
        if job.kind is JobKind.WEIGHTS:
            return 0.0
        if job.kind is JobKind.BACKWARD and (job.step, job.index) in self._fresh:
            return pace.backward_s
        return pace.forward_s + pace.backward_s if job.kind in COUNTED else pace.forward_s

    def submit(self, operation: Operation) -> Awaitable[Answer]:
        """Start an operation."""
        pace = self._pace
        seconds = 0.0
        answer: Answer = None
        match operation:
            case effects.InnerStep():
                seconds = pace.inner_step_s
                self._fresh.clear()
            case effects.ExportGradient():
                seconds = pace.export_s
                answer = self._export(operation)
            case effects.ApplyUpdate(step):
                seconds = pace.outer_step_s
                answer = events.Applied(step, self._hash(step + operation.length))
                self._counted.clear()
            case effects.Discard():
                self._counted.clear()
            case effects.Recompute(number):
                seconds = (pace.forward_s + pace.backward_s) * cost_of(operation)
                answer = events.Recomputed(number, *np.ones((2, 2, PROJECTIONS), np.float32))
            case effects.ExportState(commit):
                answer = events.StateExported(commit, ChunksInMemory(np.full(STATE.elements, commit, np.float32)))
            case effects.LoadState(commit):
                answer = events.StateLoaded(commit, self._hash(commit))
                self._counted.clear()
        self._times = replace(self._times, other=self._times.other + seconds)
        return self._after(seconds, answer)

    def _after(self, seconds: float, result: T) -> Awaitable[T]:
        """Return a result after all earlier work. A late timer delays no later work, as a busy host stops no card."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[T] = loop.create_future()
        self._free_at = max(loop.time(), self._free_at) + max(seconds, 1e-6)  # timers of equal times have no order
        loop.call_at(self._free_at, lambda: None if done.cancelled() else done.set_result(result))
        return done

    def _message(self, direction: Direction) -> tuple[Array, ...]:
        """Its values are random, since a result that repeats an earlier one is always checked."""
        spec = self._spec
        shape = (spec.train.microbatch_size, spec.train.seq_len, spec.model.boundary_width)
        arrays = message_format(spec.codec, spec.model, direction).arrays(shape)
        return tuple(self._rng.integers(0, 128, array.shape, np.uint8).astype(array.dtype) for array in arrays)

    def _export(self, request: effects.ExportGradient) -> events.GradientExported:
        """All replicas have moved equally far, and each weighs as much as it has worked."""
        size = self._spec.train.num_microbatches
        counted = frozenset((step - request.step) * size + index for step, index in self._counted)
        values = self._moved * np.float32(len(counted) / (size * request.length))
        squares = sum_of_squares(values)
        exported = KeptGradient(request.number, squares) if request.alone else values
        return events.GradientExported(request.step, request.number, exported, counted, squares)

    def _hash(self, commit: int) -> str:
        """It proves nothing. The protocol itself compares the hashes of the averages."""
        return f"{self._spec.stage.index:016x}{commit:016x}"

    def call(self, call: object) -> Awaitable[list[Any]]:
        """No extension has work for these shards."""
        raise NotImplementedError

    def slow_down(self, factor: float, seconds: float) -> None:
        """No faults are injected here."""
        raise NotImplementedError

    def release(self) -> None:
        """There is no process to keep."""

    def close(self) -> None:
        """There is nothing to free."""
