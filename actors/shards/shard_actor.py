"""One local device of a participant as a Ray actor: builds the stage engine, and paces its jobs.

torch is imported in the actor's process only, so that a MeshActor can hold handles without it.
"""

from __future__ import annotations

import dataclasses
import gc
import importlib
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import ray

from actors.inference.processors import SPINS, serving_threads
from actors.inference.serving.draft_models import draft_source, has_room
from actors.inference.serving_setup import kept_channels
from actors.interface.serve_config import PublishedCheckpoint
from actors.keeping.driver_folder import register_driver_folders
from actors.shards import direct_channel
from actors.shards.actor_log import describe_rank, describe_stage, keep_logging
from actors.shards.blocked_signals import unblock_signals
from actors.shards.forking import HUGE_PAGES
from actors.shards.group import BuiltStage, JobResult, ShardTimes
from actors.shards.idle_worker import IdleWorker
from actors.shards.memory_fit import free_memory, most_in_flight, participant_memory
from actors.shards.priority import lower_priority
from actors.shards.recompute import cost_of
from actors.shards.shard import Shard
from actors.shards.shared_vectors import MappedVectors, SharedPart
from actors.shards.step_tracer import StepTracer
from actors.shards.storage.part_saver import load_published
from actors.steps.core.effects import ApplyUpdate, ExportGradient, InnerStep, Recompute
from actors.steps.core.events import GradientExported
from actors.steps.core.shard_jobs import JobKind
from actors.steps.pipeline.schedules import schedule_of
from checkpoint.format.slices import TensorSlice
from checkpoint.storage.user_folders import user_folder
from checkpoint.storage.written_paths import UnusableFolderError
from sharding.devices import need_no_c_compiler
from sharding.measurement.card_lists import follow_ray
from sharding.measurement.stopwatch import Activity, Stopwatch
from sharding.plan.holders import is_large_stage
from sharding.plan.partition import stage_parameters
from sharding.sections import Sections
from sharding.zero.heap import keep_small_heap, return_freed_memory

if TYPE_CHECKING:
    from actors.interface.spec import ParticipantSpec
    from actors.shards.operations import Answer, Operation
    from actors.steps.core.shard_jobs import Job
    from sharding.generation.batch import Batch, Computed

ACTIVITIES = {
    JobKind.FORWARD: Activity.FORWARD,
    JobKind.EVALUATE: Activity.FORWARD,
    JobKind.BACKWARD: Activity.BACKWARD,
    JobKind.LOSS: Activity.BACKWARD,
    JobKind.WEIGHTS: Activity.BACKWARD,
}
"""What the time of each kind of job counts for. The engine counts parts of it for other activities."""
COMPILED_CODE = "TORCHINDUCTOR_CACHE_DIR"


def _keep_compiled_code() -> None:
    """torch's own cache is among the temporary files, which a reboot deletes. It remains if ours cannot be made."""
    if COMPILED_CODE in os.environ:
        return
    with suppress(OSError, UnusableFolderError):
        folder = user_folder("XDG_CACHE_HOME", ".cache") / "compiled"
        folder.mkdir(parents=True, exist_ok=True)
        os.environ[COMPILED_CODE] = str(folder)


@contextmanager
def _without_collection() -> Iterator[None]:
    """Importing torch and DeepSpeed makes a million objects that stay. Collecting them takes a fifth of the time."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@ray.remote(
    num_cpus=0,
    max_restarts=0,
    concurrency_groups={"watch": 1, "control": 1, "hash": 1, "save": 4},
    enable_task_events=False,  # or Ray records every microbatch, and sends that to its head
)
class ShardActor:
    """Holds one shard of a stage. Methods without a concurrency group run one at a time, in the order of the calls."""

    def __init__(self, spec: ParticipantSpec, rank: int, rendezvous: str) -> None:
        lower_priority()
        unblock_signals()
        follow_ray()
        need_no_c_compiler()
        self._spec = spec
        self._rank = rank
        self._rendezvous = rendezvous
        offload_dir = spec.local.offload_dir or str(Path(spec.folder) / "offload")
        self._local = dataclasses.replace(spec.shard_local, offload_dir=offload_dir)
        if spec.serve.only:
            os.environ.setdefault("GOMP_SPINCOUNT", SPINS)
            self._local = dataclasses.replace(self._local, threads=serving_threads(spec))
        self._engine: Any = None
        self._generator: Any = None
        """The generator, which computes batches of generation, in a run that answers requests."""
        self._drafting: Any = None
        """The generator that computes batches with a draft model, on stage 0."""
        self._shard: Any = None
        self._stopwatch = Stopwatch()
        """The stopwatch of the engine, once there is one."""
        self._slow = 1.0
        self._slow_until = 0.0
        self._vectors = MappedVectors()
        self._code_buffers = MappedVectors()
        self._idle = IdleWorker(nap_s=2.0)  # its work comes over a socket, and ends a nap at once
        self._tracer = StepTracer(spec, rank)
        self._step: int | None = None
        """The step of its newest work, counted from 0."""
        keep_logging(lambda: repr(self) if self._step is None else f"{self!r}, step {self._step + 1}")

    def __repr__(self) -> str:
        """Ray's dashboard shows it. It stays true, since a participant that moves gets new shards."""
        return f"{describe_stage(self._spec.stage)}, {describe_rank(self._rank, self._spec.local)}"

    def load(self) -> None:
        """Import what `build` needs, which takes seconds."""
        if "torch" not in sys.modules:  # a fork has its huge pages already
            os.environ.setdefault(HUGE_PAGES, "1")
        if self._local.compile is True or (self._local.compile and self._local.device == "cuda"):
            _keep_compiled_code()
        with _without_collection():
            importlib.import_module("sharding.engine.engine")
            if self._spec.checkpoint.url:  # it takes seconds, in which the next checkpoint would overtake the first
                importlib.import_module("torch.distributed.checkpoint")

    def build(self) -> BuiltStage:
        """Build the stage; return what this rank holds."""
        self.load()
        with _without_collection(), self._explaining_memory():
            return self._build()

    def _build(self) -> BuiltStage:
        from sharding.engine.engine import EngineSpec, StageEngine
        from sharding.generation.copies import CommitCopies
        from sharding.generation.drafting import Drafting, load_draft_model
        from sharding.generation.engine import ServingEngine

        spec = self._spec
        if spec.checkpoint.copies:
            register_driver_folders()
        sections = Sections.taken_from(spec, local=self._local)
        settings = EngineSpec(
            **sections,
            stage=spec.stage,
            rank=self._rank,
            rendezvous=self._rendezvous,
            codec_steps=spec.codec_steps,
            first_step=spec.checkpoint.first_commit,
            first_sample=spec.checkpoint.first_sample,
            is_holder=spec.is_holder,
            in_flight=most_in_flight(spec),
            needed_memory=participant_memory(dataclasses.replace(spec, local=self._local))
            if spec.local.data_parallel > 1
            else None,
            memory_share=(spec.needs.gpus or 1.0) * spec.needs.memory_share,
        )
        if spec.serve.only:
            self._engine = self._generator = ServingEngine(settings, kept_channels(spec))
        else:
            self._engine = StageEngine(settings)
            self._generator = CommitCopies(self._engine, kept_channels(spec)) if spec.serve.while_training else None
        drafts = spec.serve.answers and spec.serve.max_drafts and spec.stage.embedding
        source = draft_source(spec.serve, spec.model) if drafts else ""
        if source and self._has_room_for_drafts() and (small := load_draft_model(source, self._local)) is not None:
            self._drafting = Drafting(self._generator, small, spec.model.vocab_size)
        engine = self._engine
        keep_small_heap(stage_parameters(spec.model, spec.stage))
        if spec.is_holder and is_large_stage(spec, spec.stage):
            return_freed_memory()
        self._shard = Shard(spec, self._rank, engine)
        self._stopwatch = engine.stopwatch
        state = tuple(TensorSlice.of(one) for one in engine.state_inventory())
        length = engine.gradient_length
        hash_ = engine.parameter_hash() if spec.serve.only else self._shard.hash_of_new_state()
        peak = engine.peak_flops()
        built = BuiltStage(hash_, engine.parameters_count, length, state, (os.getpid(),), peak, (engine.computes_on,))
        return dataclasses.replace(built, slower_way=getattr(engine, "slower_way", ""))

    def _has_room_for_drafts(self) -> bool:
        free = free_memory()
        if self._spec.needs.gpus and free.gpus:
            value_bytes = 2 if self._engine.computes_on.compute_type == "bf16" else 4
            return has_room(self._spec.serve, self._spec.model, min(free.gpus), value_bytes)
        return has_room(self._spec.serve, self._spec.model, free.machine, 4)

    def _explaining_memory(self, *, in_pass: bool = False) -> AbstractContextManager[None]:
        from sharding.engine.device_choice import explaining_memory

        return explaining_memory(self._local, in_pass=in_pass, serves=self._spec.serve.only)

    def run(self, job: Job, tensors: tuple[np.ndarray, ...]) -> JobResult:
        """Run a job on this rank's slice of a microbatch."""
        self._idle.wake()
        self._step = job.step
        with self._tracer.during(job.step, f"{job.kind}, microbatch {job.index}"):
            return self._run(job, tensors)

    def _run(self, job: Job, tensors: tuple[np.ndarray, ...]) -> JobResult:
        began = time.perf_counter()
        codec_s = self._stopwatch.seconds[Activity.CODEC]
        with self._explaining_memory(in_pass=True), self._stopwatch.during(ACTIVITIES[job.kind]):
            out, loss = self._shard.compute(job, tensors)
        with self._stopwatch.during(ACTIVITIES[job.kind]):
            self._pace(job, began + self._stopwatch.seconds[Activity.CODEC] - codec_s)
        size, turn = self._shard.received
        seconds = time.perf_counter() - began
        shard = self._shard
        logit = shard.take_attention_logit()
        compilation = getattr(self._engine, "compilation", None)
        notice = "" if compilation is None else compilation.take_notice()
        return JobResult(out, loss, seconds, self._times(), size, turn, shard.tally, shard.not_finite, logit, notice)

    def generate(self, batch: Batch) -> Computed:
        """Compute a batch of generation."""
        self._idle.wake()
        began = time.perf_counter()
        with self._explaining_memory(), self._stopwatch.during(Activity.OTHER):
            result: Computed = (self._drafting or self._generator).generate(batch)
            tokens = sum(tokens for _, tokens in batch.pieces)
            self._wait(tokens * schedule_of(self._spec.train).cost(JobKind.FORWARD), began)
        return result

    def keep_versions(self, versions: tuple[int, ...]) -> None:
        """Copy and drop weights for answers."""
        with self._explaining_memory(), self._stopwatch.during(Activity.OTHER):
            self._generator.keep(versions)

    def load_published(self, version: int, checkpoint: PublishedCheckpoint, keys: tuple[bytes, ...]) -> str:
        """Read a checkpoint's weights for answers, and return why that has failed."""
        with self._explaining_memory(), self._stopwatch.during(Activity.OTHER):
            copy = self._generator.empty_copy(version)
            return "" if copy is None else load_published(copy, self._spec, checkpoint, keys)

    def listen(self) -> str:
        """Take the calls without a concurrency group over a socket from now on; see `direct_channel.listen`."""
        return direct_channel.listen(self, overlaps=not self._spec.serve.only)

    def _times(self) -> ShardTimes:
        seconds = {str(activity): seconds for activity, seconds in self._stopwatch.seconds.items()}
        return ShardTimes(**seconds, peak_memory=self._engine.peak_memory())

    def _pace(self, job: Job, began: float) -> None:
        """Wait as long as the emulated device, the owner's share or an injected fault requires. Codecs take their own
        time."""
        train = self._spec.train
        self._wait(train.microbatch_size * train.seq_len * schedule_of(train).cost(job.kind), began)

    def _wait(self, tokens: float, began: float) -> None:
        """The same after as much work as a forward and backward pass of this many tokens."""
        if (pace := self._spec.emulate.tokens_per_s) > 0:
            time.sleep(max(0.0, tokens / pace - (time.perf_counter() - began)))
        if (share := self._spec.limits.compute_share) < 1:
            time.sleep((1 / share - 1) * (time.perf_counter() - began))
        if time.monotonic() < self._slow_until:
            time.sleep((self._slow - 1) * (time.perf_counter() - began))

    def execute(self, operation: Operation, part: SharedPart | None = None, room: SharedPart | None = None) -> Answer:
        """Carry out an operation in its turn; see `Shard.execute`.

        part: takes the gradient or has the average, in the place of the answer's or the operation's own.
        room: takes the rounded gradient in the same way.
        """
        self._idle.wake()
        if isinstance(operation, Recompute):
            return self._recompute(operation)
        with self._as_part_of_step(operation), self._explaining_memory(), self._stopwatch.during(Activity.OTHER):
            if part is None:
                if isinstance(operation, ExportGradient):
                    self._vectors.keep_only()
                answer: Answer = self._shard.execute(operation)
            elif isinstance(operation, ApplyUpdate):
                answer = self._shard.execute(dataclasses.replace(operation, average=self._vectors.open(part)))
            else:
                answer = self._export(cast(ExportGradient, operation), part, room)
        self._idle.wake()  # however long that took, a Ray call of `hashed` or `finish` may follow
        return answer

    def _as_part_of_step(self, operation: Operation) -> AbstractContextManager[None]:
        """Note the step to which an operation belongs, if it has one."""
        if not isinstance(operation, ExportGradient | InnerStep | ApplyUpdate):
            return nullcontext()
        self._step = operation.step
        is_update = not isinstance(operation, ExportGradient)
        return self._tracer.during(operation.step, "update" if is_update else "export gradient", ends_step=is_update)

    def _export(self, request: ExportGradient, part: SharedPart, room: SharedPart | None) -> GradientExported:
        """The answer's arrays are empty, since the control process has their memory."""
        codes = None
        if room is not None and request.rounding is not None:
            codes = self._code_buffers.open(room).view(np.uint8)[: request.rounding.size]
        exported: GradientExported = self._shard.execute(request, self._vectors.open(part), codes)
        rounded = None if exported.rounded is None else np.empty(0, np.uint8)
        return dataclasses.replace(exported, values=np.empty(0, np.float32), rounded=rounded)

    def _recompute(self, request: Recompute) -> Answer:
        began = time.perf_counter()
        train = self._spec.train
        with self._explaining_memory(in_pass=True), self._stopwatch.during(Activity.OTHER):
            answer: Answer = self._shard.execute(request)
        with self._stopwatch.during(Activity.OTHER):
            self._wait(train.microbatch_size * train.seq_len * cost_of(request), began)
        return answer

    @ray.method(concurrency_group="hash")
    def hashed(self, operation: Operation) -> Answer:
        """Wait for the hash that `execute` has begun. Slow writes must not delay it."""
        answer: Answer = self._shard.finish(operation)
        return answer

    @ray.method(concurrency_group="save")
    def finish(self, operation: Operation) -> Answer:
        """Write what `execute` has begun, beside later operations."""
        answer: Answer = self._shard.finish(operation)
        return answer

    @ray.method(concurrency_group="control")
    def slow_down(self, factor: float, seconds: float) -> None:
        """Fault injection: for `seconds`, jobs take `factor` times as long."""
        self._slow = factor
        self._slow_until = time.monotonic() + seconds

    @ray.method(concurrency_group="watch")
    def watch(self) -> None:
        """Never return: the call fails when this process dies, and so the caller notices."""
        threading.Event().wait()
