"""Builds the shards of a participant, gives them work in order, and builds new ones when they die.

This is the control process's side of the shards. `EffectExecutor` passes it the step protocol's *jobs* (passes over a
microbatch) and *operations* (all other work), and it answers with events. A *group* is one set of shards, one for each
device; a failure replaces the whole group.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterator
from pathlib import Path
from typing import Any, get_args

from actors.interface.counted_tokens import StepSamples
from actors.interface.errors import innermost_cause, reason
from actors.interface.spec import ParticipantSpec
from actors.interface.token_source import TokenSource
from actors.interface.tracebacks import worker_raised
from actors.run_events.base import RunEvent
from actors.run_events.errors import StacksRecorded
from actors.run_events.participant import (
    Bf16Emulated,
    CheckpointingTurnedOn,
    DevicesChosen,
    SlowerThanPlanned,
)
from actors.run_events.storage import SnapshotDamaged, SnapshotNotSaved
from actors.shards.corpus import ParticipantCorpus
from actors.shards.extension import ShardCall
from actors.shards.group import BuiltStage, PartFailedError, ShardGroup, ShardLostError
from actors.shards.operations import UPDATES, Operation, Outcome, SnapshotFailed
from actors.shards.profiler import StepProfiler
from actors.shards.stacks import read_stacks
from actors.shards.stage_weights import Prepared, StageWeights
from actors.shards.storage.chunk_writer import ChunkWriter
from actors.shards.storage.state_saver import StateWritten, snapshot_folder, store_round
from actors.shards.traced_samples import traced_event
from actors.steps.averaging.formats import EXACT_BITS, rounding_to
from actors.steps.shared import effects, events
from actors.steps.shared.shard_jobs import ChunkOf, Job, Payload, TokensOf
from actors.transport.wire.values import Array
from checkpoint.format.slices import TensorSlice
from checkpoint.states.shared_state import LiveState, ProvidedState
from checkpoint.states.snapshot_folder import SnapshotFolder
from sharding.devices import Device, DeviceMemoryError, PassMemoryError, describe_devices, describe_ranks
from sharding.finite import Origin
from sharding.plan.partition import StageSpec, trained_parameters
from sharding.plan.steering import Steering

log = logging.getLogger("tessera.shards")
BUILD_DELAYS_S = (0.0, 0.0, 1.0, 5.0, 30.0)
"""The delay before each attempt to build shards since the last update; the last one for all further attempts. Longer
ones save a machine on which every attempt fails; shorter ones bring a participant back sooner."""
MAX_ERRORS = 3
"""The most errors of shards without an update in between. More are no accident, so the run then fails."""
MAX_SAVING = 2
"""The most snapshots that are written at a time; further ones are skipped. More take memory, each as much as the
stage's state; with fewer, one is skipped when the disk is slow for a moment."""
MAX_ERROR_LENGTH = 1000
"""The most characters of an error's message that the other participants get. The log has all of it."""
HANG_S = 30.0
"""Shards that cannot be replaced record their stacks once they have been overdue for this long. Before that, they are
more likely slow than hung."""
GIVE_WAY_S = 2.0
"""Work of low priority waits this long for shards that train, and then takes its turn. With more, it stands still on a
stage that is always busy; with less, it costs the training more time."""

_BESIDE_PASSES = (effects.HashParameters, effects.AverageGradient, *get_args(effects.LinkOperation))
"""The operations during which the shards do not count as computing."""

MakeShards = Callable[[ParticipantSpec, Callable[[str], None], int], ShardGroup]


def describe_failure(spec: ParticipantSpec, error: BaseException) -> str:
    """Return a sentence for an error that a participant cannot repair."""
    return f"{spec.name} (stage {spec.stage.index}) failed: {reason(error)[:MAX_ERROR_LENGTH]}"


class ShardSupervisor:
    """Builds a participant's shards, passes work to them, and replaces them when they die.

    `ParticipantRuntime` makes one, and calls `open` once and `close` at the end, all in one event loop. The methods for
    work return at once, and an event answers each of them. Work is dropped while there are no shards, and results of
    earlier shards are never reported. The protocol learns of that from `ShardsLost`, and of new shards from
    `ShardsReady`.

    Errors of shards are not raised. They lead to new shards, with activation checkpointing if a pass has run out of
    memory. If a stage's first build raises an error, or more than `MAX_ERRORS` come without an update in between,
    `fail` is called.

    A group is replaced when a shard dies or raises an error, when the protocol asks for it (`restart`), and when the
    participant moves to another stage (`serve`). The kind of participant changes only the start:

    - Ordinarily, `open` opens the corpus, and then builds. A participant without a stage builds at its first `serve`.
    - A newcomer (`spec.is_newcomer`), which the driver has added to a run in progress, builds while the corpus opens.
    - A supervised participant, which the driver replaces if it is lost, first lists its snapshots.
    - A run that only serves inference needs no corpus.

    Args:
        spec: the participant's name, stage and settings.
        make: makes a group for a spec; gets a function to call when the group dies, and the number of earlier groups.
        tell: takes events for the protocol.
        fail: called with a sentence when nothing can be built.
        add_event: takes events for the user.
        profiler: measures what the shards and their waiting cost.
        wants_initial: whether shards that are built now should read commit 0 of a full fine-tuning from its source.
        founds: the run begins with this process, so its first build fails if pretrained weights cannot be read.
    """

    def __init__(
        self,
        spec: ParticipantSpec,
        make: MakeShards,
        tell: Callable[[events.Event], None],
        fail: Callable[[str], None],
        add_event: Callable[[RunEvent], None],
        profiler: StepProfiler | None = None,
        wants_initial: Callable[[], bool] = lambda: True,
        *,
        founds: bool = True,
    ) -> None:
        self._wants_initial = wants_initial
        self._founds = founds
        self._weights: StageWeights | None = None
        """The weights of a pretrained model, from the first build of the stage on."""
        self._spec = spec
        self._make = make
        self._tell = tell
        self._fail = fail
        self._add_event = add_event
        self._profiler = profiler or StepProfiler(spec)
        self._number = 0
        """The number of the next group of shards, so `_number - 1` is the current one. Each task carries its group's
        number, so that the late end of a replaced group cannot end its successor."""
        self._group: ShardGroup | None = None
        self._is_building = False
        self._corpus = ParticipantCorpus(spec, tell, add_event)
        self._may_build = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False
        self._built: BuiltStage | None = None
        self._attempts = self._errors = 0
        """Groups built since the last update, and errors of shards since then."""
        self._chunks: ChunkWriter | None = None
        """Writes the state that is fetched from other replicas."""
        self._saving: set[effects.SaveSnapshot] = set()
        """Snapshots that the present group is writing."""
        self._finalizing: set[effects.FinalizeStage] = set()
        self._storing: set[effects.SaveSnapshot] = set()
        """The snapshots whose rounds this process is writing."""
        # The number of unfinished jobs, and an event that is set when the last one ends. `call_when_idle` waits for it.
        self._jobs = 0
        self._idle = asyncio.Event()
        self._slow_since: float | None = None
        """When the shards were first overdue since their last answer; infinity once their stacks are recorded."""
        self._traced: Hashable = None
        """The last microbatch that `_name_samples` has reported, so that it is not reported twice in a row."""
        self._hung_group: ShardGroup | None = None
        """The group that is replaced as soon as its stacks are recorded."""
        self._recomputes = False
        """Whether a pass has run out of memory, so that new shards get activation checkpointing."""
        self._may_keep_sums = spec.local.copies > 1 and spec.trains
        """Whether data parallel ranks may sum gradients in their spare memory, instead of exchanging them for every
        microbatch. False once a shard has run out of memory.
        """

    async def open(self) -> None:
        """Open the run's corpus, which may take minutes; then build the shards of the stage, if there is one already.

        Without the run's corpus, the participant serves its stage, but originates no microbatches. So a newcomer does
        not wait for it, and takes its token ids from the others meanwhile.
        """
        if self._spec.is_supervised:  # after a restart, the run chooses its rollback before the shards are built
            self.list_snapshots()
        if self._spec.is_newcomer and self._spec.trains:
            self._allow_building()
            await self._corpus.open()
            if self._corpus.is_usable and self._built is not None:
                self._tell(events.TokensReadable(reads_tokens=self._corpus.reads_ahead))
            return
        is_lacking = not await self._corpus.open()
        self._corpus.is_usable |= not self._spec.trains  # it has all that this run needs
        self._allow_building()
        if is_lacking and getattr(self._spec.tokens, "may_arrive", False):
            self._tasks.add(waiting := asyncio.create_task(self._corpus.await_arrival()))
            waiting.add_done_callback(self._tasks.discard)

    def _allow_building(self) -> None:
        self._may_build = True
        if self._spec.stage.assigned:
            self.start()

    @property
    def stage(self) -> StageSpec:
        """The stage that the shards serve now."""
        return self._spec.stage

    @property
    def source(self) -> TokenSource | None:
        """The run's samples, once they are open."""
        return self._corpus.source

    @property
    def inventory(self) -> tuple[TensorSlice, ...]:
        """The tensors of the stage's state, once shards were built."""
        return () if self._built is None else self._built.state

    # Groups

    def start(self) -> None:
        """Build shards in the background."""
        self._spawn(self.build(), self._number)

    async def build(self) -> None:
        """Build shards; `ShardsReady` tells the protocol when they are complete."""
        number = self._number
        self._number = self._number + 1
        attempt = self._attempts
        self._attempts = self._attempts + 1
        await asyncio.sleep(BUILD_DELAYS_S[min(attempt, len(BUILD_DELAYS_S) - 1)])
        if self._closed or number != self._number - 1:
            return
        self._saving = set()
        self._finalizing = set()
        await self._compile_rounding()
        prepared = await self._prepare(required=self._founds and number == 0)
        if prepared is None or number != self._number - 1:
            return
        spec = prepared.spec
        if self._recomputes:
            spec = dataclasses.replace(spec, local=dataclasses.replace(spec.local, activation_checkpointing=True))
        if spec.local.copies > 1 and not self._may_keep_sums:
            spec = dataclasses.replace(spec, needs=dataclasses.replace(spec.needs, memory_share=0.0))
        group = self._group = self._make(spec, lambda reason: self._lost(number, reason), number)
        self._is_building = True
        built = await group.build()
        if self._group is group:
            self._is_building = False
            if self._built is None and number and self._snapshots is not None:
                self._snapshots.delete_other_stages()  # released shards first finish the one that they are writing
            if self._built is None or self._built.devices != built.devices:
                self._name_devices(built.devices)
            if built.slower_way:
                self._add_event(SlowerThanPlanned(self._spec.name, built.slower_way))
            self._built = built
            self._chunks = ChunkWriter(self._spec, built.state, self._tell, self._add_event)
            self._profiler.built(self._spec, built.peak_flops)
            self.list_snapshots()
            self._tell(
                events.ShardsReady(
                    built.parameter_hash,
                    built.parameters,
                    self._corpus.is_readable,
                    built.gradient_length,
                    built.state_length,
                    prepared.initial,
                    prepared.fetched,
                    self._describe(built.devices),
                    reads_tokens=self._corpus.reads_ahead,
                    endpoint=built.endpoint,
                    why_no_endpoint=built.why_no_endpoint,
                )
            )

    async def _compile_rounding(self) -> None:
        """Compile the rounding of a large stage now, because it would hold up the event loop in the first average."""
        spec = self._spec
        if spec.averaging.bits == EXACT_BITS:
            return
        rounding = rounding_to(spec.averaging.bits)
        if rounding.pays_to_compile(trained_parameters(spec.model, spec.stage)):
            await asyncio.to_thread(rounding.compile)

    def _describe(self, devices: tuple[Device, ...]) -> str:
        """Describe the devices and their dtype, and how several of them split the work."""
        text = describe_devices(devices)
        if len(devices) > 1 and self._spec.trains:
            return f"{text}, {describe_ranks(self._spec.local, devices[0].compute_type)}"
        return text

    def _name_devices(self, devices: tuple[Device, ...]) -> None:
        """Tell the user what the shards compute on, and whether they only emulate their dtype."""
        if not devices:
            return
        name = self._spec.name
        is_bf16 = devices[0].compute_type == "bf16"
        self._add_event(DevicesChosen(name, self._describe(devices)))
        without_bf16 = next((device for device in devices if device.capability and not device.has_bf16), None)
        if is_bf16 and without_bf16 is not None:
            self._add_event(Bf16Emulated(name, without_bf16.name))

    async def _prepare(self, *, required: bool) -> Prepared | None:
        """Get the weights of a pretrained model, which may take hours; None if another stage is served by then."""
        if not self._spec.model.is_pretrained:
            return Prepared(self._spec)
        weights = self._weights = self._weights or StageWeights(self._spec, self._tell, self._add_event)
        if self._spec.model.lora_rank:
            prepared = await weights.frozen()
        else:
            prepared = await weights.trained(initial=self._wants_initial(), required=required)
        return prepared if weights is self._weights else None

    def handle_weights(self, effect: effects.WeightsOperation) -> None:
        """Carry out an effect about frozen weights; an event answers it, see `effects`."""
        if self._weights is None:
            return
        if isinstance(effect, effects.DropWeights):
            self._weights.drop()
            self.restart(f"the frozen weights of {self._spec.name} are wrong")
        else:
            self._spawn(self._weights.execute(effect), self._number - 1)

    def serve(self, spec: ParticipantSpec) -> None:
        """Serve another stage: release the shards, if there are any, and build those of the stage."""
        self._spec = spec
        self._built = None
        self._attempts = 0
        self._errors = 0
        group = self._group
        self._group = None
        if group is not None:
            group.release()
        weights = self._weights
        self._weights = None
        if weights is not None:
            weights.close()
        if self._snapshots is not None:
            self._snapshots.delete_other_stages()
        if self._may_build:
            self.start()

    def restart(self, reason: str, *, is_planned: bool = False) -> None:
        """End the shards, and build new ones. An unplanned restart means that they hang, so record their stacks
        first.
        """
        number = self._number - 1
        if is_planned or not self._has_stacks:
            self._lost(number, reason, is_healthy=is_planned)
        elif self._hung_group is not self._group:
            self._hung_group = self._group
            self._spawn(self._record_stacks(), number).add_done_callback(lambda _: self._lost(number, reason))

    def note_slow(self) -> None:
        """Note that shards with their stage's only state are overdue. After `HANG_S`, record their stacks once."""
        now = asyncio.get_running_loop().time()
        if self._slow_since is None:
            self._slow_since = now
        elif now - self._slow_since >= HANG_S and self._has_stacks:
            self._slow_since = math.inf
            self._spawn(self._record_stacks(), self._number - 1)

    @property
    def _has_stacks(self) -> bool:
        return self._ready_group is not None and self._built is not None and bool(self._built.stack_files)

    async def _record_stacks(self) -> None:
        if self._built is not None and (stacks := await read_stacks(self._built.stack_files)):
            self._add_event(StacksRecorded(stacks, self._spec.name))

    def _lost(self, number: int, reason: str, *, after_error: bool = False, is_healthy: bool = False) -> None:
        """Report a dead group to the protocol, once, and build the next one."""
        if self._closed or number != self._number - 1 or self._group is None:
            return
        group = self._group
        self._group = None
        if is_healthy:
            group.release()
        else:
            group.close()
        self._tell(events.ShardsLost(reason, after_error))
        self.start()

    def close(self) -> None:
        """Free the devices."""
        self._closed = True
        for task in list(self._tasks):
            task.cancel()
        self._corpus.close()
        if self._group is not None:
            self._group.close()
            self._group = None

    # Work

    @property
    def _ready_group(self) -> ShardGroup | None:
        """The group once it is built. An earlier call could overtake the one that builds it."""
        return None if self._is_building else self._group

    def compute(self, job: Job) -> None:
        """Run a job; `Computed` answers it."""
        group = self._ready_group
        if group is None:
            return
        self._profiler.begin(averaging=False, step=job.step)
        running = group.run(dataclasses.replace(job, payload=()), self.resolve(job.payload))
        steering = self._corpus.steering  # a skip may give the step other samples before the job has ended
        samples = self._corpus.samples if self._corpus.is_usable else None

        async def finish() -> None:
            with self._profiler.working(), self._reporting_part(group, job.step, job):
                result = await running
            if group is self._group:
                self._slow_since = None
                if result.failure is not None:
                    self._tell(events.PartRaised(result.failure, job.step, job, has_lost_state=False))
                if result.origin is not None:
                    self._spawn(self._name_samples(job, result.origin, steering, samples), self._number - 1)
                if result.notice and self._built is not None:
                    devices = self._describe(self._built.devices)
                    self._add_event(DevicesChosen(self._spec.name, devices, result.notice))
                self._profiler.computed(job, result)
                link_seconds = self._profiler.line_seconds()
                self._tell(
                    events.Computed(
                        job,
                        result.tensors,
                        result.loss,
                        result.seconds,
                        *link_seconds,
                        size=result.size,
                        turn=result.turn,
                        tally=result.tally,
                        not_finite=result.not_finite,
                        attention_logit=result.attention_logit,
                        named_sums=result.named_sums,
                        failure=result.failure,
                        origin=result.origin,
                    )
                )

        self._jobs += 1
        self._idle.clear()
        self._spawn(finish(), self._number - 1).add_done_callback(self._job_done)

    async def _name_samples(self, job: Job, origin: Origin, steering: Steering, samples: StepSamples | None) -> None:
        """Tell the user which samples have had a value that is not finite. Finding their files may take seconds."""
        if self._traced == (traced := (job.step, job.index, job.purpose, steering.changes)):
            return
        self._traced = traced
        event = await asyncio.to_thread(traced_event, self._spec.name, job, origin, steering, samples)
        self._add_event(event)

    @contextlib.contextmanager
    def _reporting_part(self, group: ShardGroup, step: int, job: Job | None = None) -> Iterator[None]:
        """Tell the protocol if a user's part (a custom loss, say) raises an error that the shards do not survive.

        `_finished` then replaces them.
        """
        try:
            yield
        except PartFailedError as error:
            if group is self._group and error.failure is not None:
                self._tell(events.PartRaised(error.failure, step, job, has_lost_state=True))
            raise

    def _job_done(self, task: asyncio.Task[None]) -> None:
        self._jobs -= 1
        if not self._jobs:
            self._idle.set()

    def call(self, call: ShardCall, done: Callable[[list[Any]], None]) -> asyncio.Task[None] | None:
        """Start an extension's work before any later operation. `done` gets the ranks' answers, unless they are lost.

        Returns the task that ends in either case, or None if there are no shards.
        """
        group = self._ready_group
        if group is None:
            return None
        return self._spawn(self._finish_call(group, call, group.call(call), done), self._number - 1)

    def call_when_idle(self, call: ShardCall, done: Callable[[list[Any]], None]) -> None:
        """Start an extension's work at the lowest priority: it waits for the training's jobs for up to `GIVE_WAY_S`.

        `done` is called as in `call`.
        """
        group = self._ready_group

        async def run() -> None:
            if self._jobs:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._idle.wait(), GIVE_WAY_S)
            if group is not None and group is self._group:
                await self._finish_call(group, call, group.call(call), done)

        self._spawn(run(), self._number - 1)

    async def _finish_call(
        self, group: ShardGroup, call: ShardCall, running: Awaitable[list[Any]], done: Callable[[list[Any]], None]
    ) -> None:
        answers = await running
        if group is not self._group:
            return
        if call.tokens and not self._spec.trains:  # it shows that the shards work, as an update does in training
            self._attempts = self._errors = 0
        done(answers)

    def execute(self, operation: Operation) -> None:
        """Start an operation; an event answers it, see `effects`."""
        # First come the preparations for single kinds of operation, of which some drop it. All are then submitted
        # alike.
        if isinstance(operation, effects.Steer):
            self._corpus.steer(operation.changes)
        group = self._ready_group
        if group is None:
            return
        if isinstance(operation, effects.SaveSnapshot | effects.LoadSnapshot) and self._snapshots is None:
            return
        if isinstance(operation, effects.SaveSnapshot):
            if operation in self._saving:  # a pause may ask for the snapshot that its interval has asked for
                return
            if self._round_suffices(operation):
                return
            operation = dataclasses.replace(operation, round=None)
            if len(self._saving) >= MAX_SAVING:
                why = "earlier snapshots are still being written"
                self._add_event(SnapshotNotSaved(operation.commit, self._spec.stage.index, why, skipped=True))
                return
            self._saving.add(operation)
        if isinstance(operation, effects.FinalizeStage):
            if operation in self._finalizing:  # in a store that hangs, each repeat would take another thread
                return
            self._finalizing.add(operation)
        if isinstance(operation, effects.ExportGradient):
            self._profiler.begin(averaging=True, step=operation.step)
        if isinstance(operation, effects.ApplyUpdate):
            self._profiler.begin_step(operation.step + operation.length)
        if isinstance(operation, effects.LoadState) and self._chunks is not None:
            self._chunks.complete()
        if isinstance(operation, effects.Recompute):
            operation = dataclasses.replace(operation, given=self.resolve(operation.given))
        running = group.submit(operation)

        async def finish() -> None:
            step = operation.step if isinstance(operation, UPDATES) else -1
            runs_in_background = isinstance(operation, _BESIDE_PASSES)
            working = contextlib.nullcontext() if runs_in_background else self._profiler.working(update=step >= 0)
            with working, self._reporting_part(group, step):
                answer = await running
            if isinstance(answer, StateWritten):
                answer = await asyncio.to_thread(_exported, answer)
            if group is self._group:
                self._answer(operation, answer)

        self._spawn(finish(), self._number - 1)

    def _round_suffices(self, snapshot: effects.SaveSnapshot) -> bool:
        """Store a snapshot's round if it has one. Return whether the shards need not write their state.

        With local steps, a snapshot may bring the average of the round that has led to it. That is smaller than the
        state, and restores it together with the snapshot from before the round (see `store_round`).
        """
        folder = self._snapshots
        if snapshot.round is None or folder is None or len(self._storing) >= MAX_SAVING:
            return False
        before = snapshot.round.before
        suffices = effects.SaveSnapshot(*before) in self._saving or folder.has_room_after(before)

        async def store() -> None:
            try:
                self._tell(events.RoundStored(snapshot.commit, await asyncio.to_thread(store_round, folder, snapshot)))
            except (OSError, ValueError) as error:
                self._snapshot_failed(snapshot, str(error))
            finally:
                self._storing.discard(snapshot)
            self.list_snapshots()

        self._storing.add(snapshot)
        self._spawn(store(), self._number - 1)
        return suffices

    def store(self, effect: effects.StoreChunk) -> None:
        """Write a fetched chunk of a state to the disk; `ChunkStored` answers it."""
        if self._chunks is not None:
            self._spawn(self._chunks.store(effect), self._number - 1)

    def _answer(self, operation: Operation, answer: Outcome) -> None:
        """Pass an operation's answer to the protocol, and update the lists of saves under way."""
        if isinstance(operation, effects.FinalizeStage):
            self._finalizing.discard(operation)
        if isinstance(answer, SnapshotFailed):
            self._snapshot_failed(operation, answer.reason)
        elif answer is not None:
            if isinstance(answer, events.Applied):
                self._attempts = self._errors = 0
            self._tell(answer)
        if isinstance(operation, effects.SaveSnapshot):
            self._saving.discard(operation)
        if isinstance(operation, effects.SaveSnapshot) or isinstance(answer, SnapshotFailed):
            self.list_snapshots()

    def _snapshot_failed(self, operation: Operation, reason: str) -> None:
        """Report a full or damaged disk; it does not end the training."""
        match operation:
            case effects.SaveSnapshot(commit=commit):
                self._add_event(SnapshotNotSaved(commit, self._spec.stage.index, reason))
            case effects.LoadSnapshot(timeline, commit):
                self._add_event(SnapshotDamaged(commit, reason))
                self._delete_snapshot(timeline, commit)

    # Snapshots on this machine's disk

    @property
    def _snapshots(self) -> SnapshotFolder | None:
        """The stage's folder of snapshots; None without a participant's folder or a stage."""
        return snapshot_folder(self._spec) if self._spec.folder and self._spec.stage.assigned else None

    @property
    def saving(self) -> frozenset[tuple[int, int]]:
        """Timeline and commit of the snapshots that the shards are writing."""
        return frozenset((snapshot.timeline, snapshot.commit) for snapshot in self._saving)

    def list_snapshots(self) -> None:
        """Tell the protocol which states are on disk."""
        if self._snapshots is not None and not self._closed:
            self._tell(events.SnapshotsListed(self._snapshots.saved()))

    def delete_snapshot(self, timeline: int, commit: int) -> None:
        """Delete a state from the disk; `SnapshotsListed` answers it."""
        self._delete_snapshot(timeline, commit)
        self.list_snapshots()

    def _delete_snapshot(self, timeline: int, commit: int) -> None:
        if self._snapshots is not None:
            self._snapshots.delete(timeline, commit)

    # Tokens

    def resolve(self, payload: Payload) -> tuple[Array, ...]:
        """Return a payload's tensors.

        `TokensOf` is looked up in the corpus: token ids, and the labels that travel with them to the last stage.
        `ChunkOf` is read from its source.
        """
        if isinstance(payload, TokensOf):
            return self._corpus.tensors(payload)
        if isinstance(payload, ChunkOf):
            return (payload.source.read(payload.chunk),)
        return payload

    def read_tokens(self, tokens: TokensOf) -> None:
        """Read a microbatch beside the event loop; see `effects.ReadTokens`."""
        if self._corpus.reads_ahead and not self._closed:
            self._spawn(self._corpus.read_ahead(tokens), self._number - 1)

    # Tests and fault injection

    @property
    def processes(self) -> list[int]:
        """Process ids of the shards that are built."""
        return list(self._built.processes) if self._group is not None and self._built is not None else []

    def slow_down(self, factor: float, seconds: float) -> None:
        """Fault injection: for `seconds`, jobs take `factor` times as long."""
        if self._group is not None:
            self._group.slow_down(factor, seconds)

    # Errors

    def _spawn(self, work: Coroutine[Any, Any, None], number: int) -> asyncio.Task[None]:
        """Run a task of group `number`."""
        task: asyncio.Task[None] = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(lambda done: self._finished(done, number))
        return task

    def _finished(self, task: asyncio.Task[None], number: int) -> None:
        """Handle the error of a task, if it has one: build new shards, or fail if that cannot help."""
        self._tasks.discard(task)
        if task.cancelled() or (error := task.exception()) is None:
            return
        if isinstance(error, ShardLostError):
            self._lost(number, str(error))
            return
        log.error("%s: %s", self._spec.name, error, exc_info=error)
        if number != self._number - 1:  # of a group that is closed already
            return
        text = describe_failure(self._spec, error)
        if (traced := worker_raised(self._spec.name, error)) is not None:
            self._add_event(traced)
        # A lack of memory has two remedies. Each is tried once, and does not count towards `MAX_ERRORS`.
        if self._may_keep_sums and self._built is not None and _is_caused_by(error, DeviceMemoryError):
            self._may_keep_sums = False
            remedy = "new shards are being built, which exchange gradients for every microbatch"
            self._lost(number, f"{self._spec.name} ran out of memory; {remedy}")
            return
        recomputes_all = self._recomputes or self._spec.shard_local.activation_checkpointing is True
        if _is_caused_by(error, PassMemoryError) and not recomputes_all:
            self._recomputes = True
            self._add_event(CheckpointingTurnedOn(self._spec.name))
            self._lost(number, f"{self._spec.name} ran out of memory; new shards are being built")
            return
        if self._built is None or self._errors >= MAX_ERRORS:
            self._fail(text)
            return
        self._errors += 1
        lacks_memory = _is_caused_by(error, DeviceMemoryError)
        self._lost(number, f"{text}; new shards are being built", after_error=not lacks_memory)


def _is_caused_by(error: BaseException, kind: type[Exception]) -> bool:
    """Whether that is the error of the only shard, or of one of several."""
    return any(isinstance(innermost_cause(candidate), kind) for candidate in (error, error.__cause__) if candidate)


def _exported(written: StateWritten) -> events.StateExported | events.StateNotExported:
    """Open a state that the shards have written for other replicas."""
    try:
        if written.in_memory is not None:
            return events.StateExported(written.commit, LiveState(written.in_memory))
        return events.StateExported(written.commit, ProvidedState(Path(written.path), keeps_name=written.keeps_name))
    except (OSError, ValueError) as error:
        return events.StateNotExported(written.commit, str(error))
