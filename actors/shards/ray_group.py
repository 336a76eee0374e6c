"""The local devices of one participant as Ray actors.

With several devices, each data or expert parallel rank gets its rows of a microbatch, and all its tensor parallel
ranks get the same ones. So all ranks run in lockstep, and their collectives meet. Large activations are in memory that
the ranks share with this process, and so is a flat gradient, which is their parts one after the other. Context
parallel ranks get and return their tokens of the activations, unless a codec needs whole rows.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import secrets
import time
from collections.abc import Callable
from functools import cached_property
from typing import Any, cast

import numpy as np
import ray

from actors.interface.errors import innermost_cause, reason
from actors.interface.role import role_of
from actors.interface.spec import ParticipantSpec
from actors.shards.actor_log import describe_shard
from actors.shards.direct_channel import ChannelClosedError, DirectChannel
from actors.shards.extension import ShardCall
from actors.shards.group import (
    Array,
    BuiltStage,
    JobResult,
    PartFailedError,
    ShardFailedError,
    ShardLostError,
    ShardTimes,
)
from actors.shards.handover import Handover, Handovers, RankPart, WrittenResult
from actors.shards.operations import WRITES, Answer, Operation, combine
from actors.shards.release import RELEASE_S
from actors.shards.shard_room import ReleasedShards, ShardOptions, ShardRoom
from actors.shards.shared_vectors import FP32, SharedVectors
from actors.steps.shared.arrays import Float32, KeptGradient, rank_ranges
from actors.steps.shared.effects import ApplyUpdate, ExportGradient, HashParameters, LinkOperation
from actors.steps.shared.endpoints import Endpoint, Handle, has_handle
from actors.steps.shared.events import GradientExported
from actors.steps.shared.shard_jobs import Job, NotFinite
from sharding.codecs.by_token import sending_ranks
from sharding.plan.named_sums import NO_SUMS
from sharding.plan.pairs import NO_TALLY
from sharding.plan.tensor_split import proportional_ranges
from sharding.plan.token_split import even_ranges

log = logging.getLogger("tessera.shards")
DEATH_NOTICE_S = 2.0
"""After an error in one rank, time that Ray has to report the death of another, which would be the cause. A longer one
delays the recovery; with a shorter one, the wrong shard may be named."""
SECRET_BYTES = 16


def _with_codes(answer: GradientExported, request: ExportGradient, codes: Float32) -> GradientExported:
    if answer.rounded is None or request.rounding is None:
        return answer
    return dataclasses.replace(answer, rounded=codes.view(np.uint8)[: request.rounding.size])


def _with_endpoint(whole: BuiltStage, ranks: list[BuiltStage]) -> BuiltStage:
    """Return what the shards hold with the addresses of all ranks, or with the reason why one has none."""
    endpoints = [rank.endpoint for rank in ranks if rank.endpoint is not None]
    if len(endpoints) < len(ranks):
        why = max(rank.why_no_endpoint for rank in ranks) or "the temporary folder has no room for a socket"
        return dataclasses.replace(whole, endpoint=None, why_no_endpoint=why)
    addresses = tuple(address for endpoint in endpoints for address in endpoint.addresses)
    return dataclasses.replace(whole, endpoint=dataclasses.replace(endpoints[0], addresses=addresses))


def _row_length(tensors: tuple[Array, ...]) -> int:
    """Return the tokens of a row, if the first tensor of a message has them; the scores of pairs do not."""
    if has_handle(tensors):
        return int(tensors[0][0, Handle.TOKENS])
    return tensors[0].shape[1] if tensors and tensors[0].ndim > 1 else 0


def _part_error(errors: list[BaseException | None]) -> PartFailedError | None:
    """Return the error of a user's part, if a rank has one. The ranks can go on only if all have failed alike."""
    causes = [innermost_cause(error) for error in errors if error is not None]
    part_errors = [cause for cause in causes if isinstance(cause, PartFailedError)]
    if not part_errors:
        return None
    first = part_errors[0]
    are_in_step = len(part_errors) == len(errors) and all(other.failure == first.failure for other in part_errors)
    return PartFailedError(first.failure, first.can_go_on and are_in_step)


def _may_keep_processes(spec: ParticipantSpec) -> bool:
    """Whether a participant's shards may build a stage in the processes that have had another one.

    Not if the run limits the layers that a machine may see, since freed memory still has the old weights. Not with
    several ranks either, since one could drop its work in the middle of a collective call.
    """
    return spec.may_see_all_stages and spec.trains and spec.local.world_size == 1 and role_of(spec).reuses_processes


def _kill(actors: list[Any]) -> None:
    for actor in actors:
        with contextlib.suppress(ray.exceptions.RayError):
            ray.kill(actor, no_restart=True)


async def _release(name: str, actors: list[Any], writes: set[asyncio.Future[Any]]) -> bool:
    """Wait for `writes`, then let the shards give up their stage. If that fails, kill them and return False."""
    try:
        async with asyncio.timeout(RELEASE_S):
            if writes:
                await asyncio.wait(writes)
            why = max(await asyncio.gather(*(actor.release.remote() for actor in actors)))
    except TimeoutError:
        why = f"its stage was not freed within {RELEASE_S:.0f} s"
    except ray.exceptions.RayError as error:
        why = reason(error)
    if why:
        log.info("The shard of %s gets a new process: %s", name, why)
        _kill(actors)
    return not why


class RayShardGroup:
    """Implements `ShardGroup`. The actors run on the caller's machine; the caller owns them, so they die with it.

    `ShardSupervisor` makes a group, awaits `build`, passes work to `run`, `submit` and `call`, and ends with `close` or
    `release`. `release` leaves healthy processes in the `ShardRoom`, so that the next group need not start new ones.

    A call reaches a rank in one of three ways:

    - Ordered work takes the rank's socket in `_channels`, or a Ray call if that socket could not be opened.
    - Operations of the direct links take a second socket in `_link_channels`, so that they wait for no pass.
    - Waits for a write or a hash are Ray calls, which run in other threads of the actor.

    Args:
        spec: the participant.
        room: for the shards, on this machine.
        rendezvous: path for the process group of several devices.
        on_lost: called with a sentence when a shard's process died.
        number: how many groups this process had before.
    """

    def __init__(
        self,
        spec: ParticipantSpec,
        room: ShardRoom,
        rendezvous: str,
        on_lost: Callable[[str], None],
        number: int = 0,
    ) -> None:
        self._spec = spec
        self._local = spec.local
        self._senders = sending_ranks(spec.local, spec.codec, spec.model, spec.stage)
        self._gradient_length = 0
        self._times = ShardTimes()
        self._vectors = SharedVectors()
        self._code_buffers = SharedVectors()
        """The memory for gradients that a GPU quantises for the average. It is allocated only when one does."""
        self._order = asyncio.Lock()
        """A lock that is held while calls begin, which takes long where a fetched average is copied."""
        self._closed = False
        self._on_lost = on_lost
        self._channels: dict[int, DirectChannel] = {}
        """Rank -> its direct channel. One without it gets Ray's calls."""
        self._link_channels: dict[int, DirectChannel] = {}
        """Rank -> the channel for the operations of its direct links."""
        self._room = room
        self._rendezvous = rendezvous
        self._number = number
        self._is_built = False
        self._writes: set[asyncio.Future[Any]] = set()
        """Ray's calls that wait for a write or a hash."""
        self._watching: list[asyncio.Task[None]] = []
        self._released = released = room.released
        room.released = None
        self._actors = self._new_actors() if released is None else released.actors
        self._assigning = self._assign() if released is None else []

    def _new_actors(self) -> list[Any]:
        spec = self._spec
        descriptions = [describe_shard(spec.stage, rank, spec.local) for rank in range(spec.local.world_size)]
        return self._room.shards(ShardOptions.of(spec), self._number, descriptions)

    def _assign(self) -> list[Any]:
        spec = self._spec.for_shards()
        return [actor.assign.remote(spec, rank, self._rendezvous) for rank, actor in enumerate(self._actors)]

    async def _take_over(self, released: ReleasedShards) -> None:
        """Assign the processes of the last group once they are free, or else new ones."""
        are_free = await released.are_free
        self._raise_if_closed()
        if not are_free:
            self._actors = self._new_actors()
        self._assigning = self._assign()

    def _raise_if_closed(self) -> None:
        if self._closed:
            raise ShardLostError(f"the shards of {self._spec.name} (stage {self._spec.stage.index}) are closed")

    @cached_property
    def _handovers(self) -> Handovers:
        return Handovers()

    async def build(self) -> BuiltStage:
        """Build the stage on every device."""
        if self._released is not None:
            await self._take_over(self._released)
        self._watching = [asyncio.create_task(self._watch(rank)) for rank in range(len(self._actors))]
        await self._answers(self._assigning)
        await self._open_channels("listen", self._channels)
        endpoint = None
        if self._spec.direct is not None:
            await self._open_channels("listen_beside", self._link_channels)
        if len(self._link_channels) == len(self._actors):
            number = 1 + secrets.randbits(62)
            endpoint = Endpoint(
                number,
                (),
                secrets.token_bytes(SECRET_BYTES),
                tensor_parallel=self._local.tensor_parallel,
                context_parallel=self._local.context_parallel,
            )
        built: list[BuiltStage] = await self._answers(self._call_all("build", endpoint))
        self._is_built = True
        self._gradient_length = sum(rank.gradient_length for rank in built)
        processes = tuple(process for rank in built for process in rank.processes)
        peak_flops = sum(rank.peak_flops for rank in built)
        devices = tuple(device for rank in built for device in rank.devices)
        whole = dataclasses.replace(
            built[0], gradient_length=self._gradient_length, processes=processes, peak_flops=peak_flops, devices=devices
        )
        whole = dataclasses.replace(whole, stack_files=tuple(file for rank in built for file in rank.stack_files))
        return whole if self._spec.direct is None else _with_endpoint(whole, built)

    async def _open_channels(self, listen: str, channels: dict[int, DirectChannel]) -> None:
        paths = await self._answers([getattr(actor, listen).remote() for actor in self._actors])
        for rank, path in enumerate(paths):
            with contextlib.suppress(OSError):  # Ray's calls do it, too, and report the shard's death
                if path and not self._closed:
                    channels[rank] = await DirectChannel.open(path)

    async def run(self, job: Job, tensors: tuple[Array, ...]) -> JobResult:
        """Divide a job's tensors among the ranks, run it, and join their results. The job's own payload is not used.

        If a user's part has failed, or any rank has met a value that is not finite, the result has no tensors.
        Otherwise the tensors come from the ranks in `_senders`, since tensor parallel ranks compute the same result.
        """
        local = self._local
        weights = (1.0,) * local.row_ranks
        sequences = proportional_ranges(len(tensors[0]), weights) if tensors else (range(0),) * len(weights)
        # The ranks that share the same rows divide their tokens.
        per_row = len(self._senders) // local.row_ranks
        all_tokens = _row_length(tensors)
        tokens = even_ranges(all_tokens, per_row) if per_row > 1 else (None,) * local.context_parallel
        parts = [
            RankPart(sequences[place.rows], tokens[place.context], all_tokens)
            for place in map(local.place_of, range(len(self._actors)))
        ]
        kind = (job.kind, job.purpose)
        async with self._order:
            handover = await self._handovers.begin(kind, tensors)
            calls = [self._begin_job(rank, job, tensors, part, handover) for rank, part in enumerate(parts)]
        began = time.monotonic()
        try:
            returned: list[JobResult | WrittenResult] = await self._answers(calls)
        except PartFailedError as error:
            if not error.can_go_on:
                raise
            seconds = time.monotonic() - began
            return JobResult((), 0.0, seconds, self._times, not_finite=NotFinite.RESULT, failure=error.failure)
        answers = [answer.result if isinstance(answer, WrittenResult) else answer for answer in returned]
        results = answers[:: local.tensor_parallel * local.context_parallel]  # these have the loss of their whole rows
        times = self._times = max((answer.times for answer in answers), key=lambda times: times.total)
        for place in (NotFinite.RESULT, NotFinite.INPUT):  # one rank's bad result spoils the work of all
            if any(answer.not_finite is place for answer in answers):
                failure = next((answer.failure for answer in answers if answer.failure), None)
                origin = next((answer.origin for answer in answers if answer.origin), None)
                return JobResult((), 0.0, results[0].seconds, times, not_finite=place, failure=failure, origin=origin)
        logit = max(answer.attention_logit for answer in answers)  # each rank has its own heads or rows
        named_sums = sum((answer.named_sums for answer in answers[:: local.tensor_parallel]), NO_SUMS)
        first = dataclasses.replace(results[0], times=times, attention_logit=logit, named_sums=named_sums)
        if not tensors:
            return first
        tensors = handover.joined([returned[rank] for rank in self._senders], per_row)
        if per_row > 1 and has_handle(tensors):  # each rank has counted its own tokens
            tensors = (np.where(np.arange(len(Handle)) == Handle.TOKENS, all_tokens, tensors[0]), *tensors[1:])
        self._handovers.note(kind, tensors)
        if local.row_ranks * per_row == 1:
            return dataclasses.replace(first, tensors=tensors)
        # The microbatch's loss is the mean of the ranks' losses, weighted by their numbers of rows.
        loss = sum(result.loss * len(mine) for result, mine in zip(results, sequences, strict=True))
        seconds = max(result.seconds for result in results)
        size = max(answer.size for answer in answers)
        tally = sum((result.tally for result in results), NO_TALLY)
        loss /= sequences[-1].stop
        return dataclasses.replace(first, tensors=tensors, loss=loss, seconds=seconds, size=size, tally=tally)

    def _begin_job(self, rank: int, job: Job, tensors: tuple[Array, ...], part: RankPart, handover: Handover) -> Any:
        """Start a job on a rank's part of the tensors; return an awaitable."""
        if rank in self._channels:
            shared, descriptors = handover.for_rank(part, returns=rank in self._senders)
            if descriptors:
                return self._channels[rank].call("run", job, shared, descriptors=descriptors, kept=handover)
        return self._call(rank, "run", job, part.of(tensors))

    async def submit(self, operation: Operation) -> Answer:
        """Carry out an operation on all devices; return their common answer."""
        if isinstance(operation, LinkOperation):
            calls = [channel.call("link", operation) for channel in self._link_channels.values()]
            return combine(await self._answers(calls))
        async with self._order:
            vector = await self._shared_vector(operation)
            codes = self._code_buffer(operation)
            calls = self._execute(operation, vector, codes)
        answer = combine(await self._answers(calls))
        if codes is not None:
            self._code_buffers.opened(codes)
            answer = _with_codes(cast(GradientExported, answer), cast(ExportGradient, operation), codes)
        if vector is not None:
            self._vectors.opened(vector)
            return dataclasses.replace(answer, values=vector) if isinstance(answer, GradientExported) else answer
        # `execute` has only begun a hash or a write, so a second call waits for its end.
        if isinstance(operation, HashParameters):
            return combine(await self._written("hashed", operation))
        if isinstance(operation, WRITES):
            return combine(await self._written("finish", operation))
        return answer

    async def _written(self, method: str, operation: Operation) -> list[Any]:
        """Wait for the write or hash that `execute` has begun on each rank."""
        self._raise_if_closed()  # the processes may have another stage by now
        calls = [asyncio.ensure_future(getattr(actor, method).remote(operation)) for actor in self._actors]
        self._writes.update(calls)
        try:
            return await self._answers(calls)
        finally:
            self._writes.difference_update(calls)

    async def call(self, call: ShardCall) -> list[Any]:
        """Carry out an extension's work; return the answer of each rank that takes part."""
        ranks = len(self._actors) if call.on_all_ranks else self._local.tensor_parallel
        async with self._order:
            calls = [self._call(rank, "call", call) for rank in range(ranks)]
        return await self._answers(calls)

    async def _shared_vector(self, operation: Operation) -> Float32 | None:
        """Return the vector that the shards write or read in an operation, if any."""
        spec = self._spec
        match operation:
            case ExportGradient(alone=True) | ExportGradient(stays=True) | ApplyUpdate(average=KeptGradient()):
                self._vectors.shrink()
            case ExportGradient(step) if spec.codec_steps.prepares(step):
                return self._vectors.new(spec.prepared_values(step))
            case ExportGradient():
                return self._vectors.new(self._gradient_length)
            case ApplyUpdate(average=np.ndarray() as average):
                if average in self._vectors:
                    return average
                vector = self._vectors.new(len(average))
                await asyncio.to_thread(np.copyto, vector, average)
                return vector
        return None

    def _code_buffer(self, operation: Operation) -> Float32 | None:
        """Return the memory into which a single shard may round the gradient that it exports."""
        if not isinstance(operation, ExportGradient) or operation.rounding is None or len(self._actors) > 1:
            return None
        return self._code_buffers.new(-(-operation.rounding.size // FP32))  # bytes as float32 values, rounded up

    def _execute(self, operation: Operation, vector: Float32 | None, codes: Float32 | None = None) -> list[Any]:
        if vector is None:
            return self._call_all("execute", operation)
        if isinstance(operation, ApplyUpdate):
            operation = dataclasses.replace(operation, average=np.empty(0, np.float32))
        parts = [self._vectors.part(vector, elements) for elements in rank_ranges(len(vector), len(self._actors))]
        if codes is not None:
            return [self._call(0, "execute", operation, parts[0], self._code_buffers.part(codes, range(len(codes))))]
        return [self._call(rank, "execute", operation, part) for rank, part in enumerate(parts)]

    def _call(self, rank: int, method: str, *arguments: object) -> Any:
        """Start one of the calls that a shard runs in their order; return an awaitable."""
        if rank in self._channels:
            return self._channels[rank].call(method, *arguments)
        return getattr(self._actors[rank], method).remote(*arguments)

    def _call_all(self, method: str, *arguments: object) -> list[Any]:
        return [self._call(rank, method, *arguments) for rank in range(len(self._actors))]

    def slow_down(self, factor: float, seconds: float) -> None:
        """Fault injection: for `seconds`, jobs take `factor` times as long."""
        for actor in self._actors:
            actor.slow_down.remote(factor, seconds)

    async def _answers(self, calls: list[Any]) -> list[Any]:
        """Return what the ranks answer. Raises ShardLostError if one of them died.

        An error ends the wait for the others, which may be in a collective call that the failed rank never joins. If a
        process died, Ray may report it a little later than the ranks that lost their connection to it.
        """
        if len(calls) == 1:  # this saves a turn of the loop for each token and microbatch
            try:
                return [await calls[0]]
            except ray.exceptions.RayActorError, ChannelClosedError:
                raise ShardLostError(self._lost(0)) from None
            except ray.exceptions.RayTaskError as raised:
                raise _part_error([raised]) or raised from None
        waiting = [asyncio.ensure_future(call) for call in calls]
        finished, others = await asyncio.wait(waiting, return_when=asyncio.FIRST_EXCEPTION)
        if others:
            await asyncio.wait(others, timeout=DEATH_NOTICE_S)
        errors = [future.exception() if future.done() else None for future in waiting]
        for future in others:
            future.cancel()
        for rank, error in enumerate(errors):
            if isinstance(error, ray.exceptions.RayActorError | ChannelClosedError):
                raise ShardLostError(self._lost(rank)) from None
        if (part_error := _part_error(errors)) is not None:
            raise part_error
        for rank, error in enumerate(errors):
            if error is not None and waiting[rank] in finished:
                raise ShardFailedError(f"shard {rank}: {reason(error)}") from error
        return [future.result() for future in waiting]

    def _lost(self, rank: int) -> str:
        return f"lost shard {rank} of {self._spec.name} (stage {self._spec.stage.index}): its process died"

    async def _watch(self, rank: int) -> None:
        """Wait for a call that never returns: Ray breaks it at once when the process dies."""
        try:
            await self._actors[rank].watch.remote()
        except ray.exceptions.RayError:
            if not self._closed:
                self._on_lost(self._lost(rank))

    def release(self) -> None:
        """Close healthy shards, and leave their processes to the next group if that is safe."""
        has_channels = len(self._channels) == len(self._actors)  # or calls could still reach them through Ray
        if self._closed or not (self._is_built and has_channels and _may_keep_processes(self._spec)):
            self.close()
            return
        self._disconnect()
        are_free = asyncio.create_task(_release(self._spec.name, self._actors, set(self._writes)))
        self._room.released = ReleasedShards(self._actors, are_free)

    def close(self) -> None:
        """Free the devices."""
        self._disconnect()
        _kill(self._actors)

    def _disconnect(self) -> None:
        self._closed = True
        self._vectors.shrink()
        self._code_buffers.shrink()
        self._handovers.memory.shrink()
        for channel in (*self._channels.values(), *self._link_channels.values()):
            channel.close()
        for task in self._watching:
            task.cancel()
