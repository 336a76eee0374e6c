"""Runs one shard's process, without Ray: builds the stage's engine, and runs, times and paces its work.

`ShardActor` and the shard's socket forward their calls to `ShardProcess`, which leaves the computation to `Shard`.
*Pacing* means sleeping after a job, to emulate a slower device or keep to the owner's `limits.compute_share`.
This module imports torch only when it builds, since environment variables have to be set before.
"""

from __future__ import annotations

import dataclasses
import importlib
import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from actors.interface.role import role_of, spares_disks
from actors.keeping.driver_folder import register_driver_folders
from actors.shards import direct_channel
from actors.shards.actor_log import describe_shard
from actors.shards.actor_signals import IdleWorker
from actors.shards.extension import ReadParameters, ShardCall, ShardExtension
from actors.shards.group import BuiltStage, JobResult, ShardLostError, ShardTimes
from actors.shards.kernel_files import KernelFiles
from actors.shards.loading import load_engine, prepare_environment, without_collection
from actors.shards.memory_fit import linked_memory, most_in_flight, participant_memory
from actors.shards.recompute import cost_of
from actors.shards.release import Remains
from actors.shards.shard import Shard
from actors.shards.shared_vectors import MappedVectors, SharedPart
from actors.shards.stacks import offer_stacks
from actors.shards.step_tracer import StepTracer
from actors.steps.pipeline.schedules import schedule_of
from actors.steps.shared.effects import ApplyUpdate, ExportGradient, InnerStep, Recompute
from actors.steps.shared.events import GradientExported
from actors.steps.shared.shard_jobs import JobKind
from actors.transport.connections.address import is_loopback
from checkpoint.format.slices import TensorSlice
from checkpoint.storage.user_folders import user_folder
from checkpoint.storage.written_paths import UnusableFolderError
from sharding.extensions import Hook, MissingExtensionError
from sharding.local_config import LocalConfig
from sharding.measurement.stopwatch import Activity, Stopwatch
from sharding.plan.partition import stage_parameters
from sharding.sections import Sections
from sharding.zero.heap import keep_small_heap, return_freed_memory

if TYPE_CHECKING:
    from concurrent.futures import Future

    from actors.interface.spec import ParticipantSpec
    from actors.shards.direct.rank import DirectRank
    from actors.shards.operations import Answer, Operation
    from actors.steps.shared.effects import LinkOperation
    from actors.steps.shared.endpoints import Endpoint
    from actors.steps.shared.events import ShardAnswer
    from actors.steps.shared.shard_jobs import Job
    from sharding.engine.spec import EngineSpec

ACTIVITIES = {
    JobKind.FORWARD: Activity.FORWARD,
    JobKind.EVALUATE: Activity.FORWARD,
    JobKind.BACKWARD: Activity.BACKWARD,
    JobKind.LOSS: Activity.BACKWARD,
    JobKind.WEIGHTS: Activity.BACKWARD,
}
"""What the time of each kind of job counts for. The engine counts parts of it for other activities."""
COMPILED_CODE = "TORCHINDUCTOR_CACHE_DIR"
GLOO_INTERFACES = "GLOO_SOCKET_IFNAME"
_PREPARE_PROCESS: Hook[Callable[[ParticipantSpec, LocalConfig], LocalConfig]] = Hook(
    "actors", "shard_hooks", "prepare_process"
)
"""Called before torch is imported. Returns the settings with which the rank computes."""
_EXTENSIONS: Hook[Callable[[ParticipantSpec, LocalConfig], ShardExtension | None]] = Hook(
    "actors", "shard_hooks", "shard_extension"
)
"""Called when the stage is built. Returns None if the extension has no work for the shards in this run."""


def _keep_compiled_code() -> None:
    """Point torch's cache of compiled code to a lasting folder, since a reboot deletes its default one.

    The default stays if that folder cannot be made.
    """
    if COMPILED_CODE in os.environ:
        return
    with suppress(OSError, UnusableFolderError):
        folder = user_folder("XDG_CACHE_HOME", ".cache") / "compiled"
        folder.mkdir(parents=True, exist_ok=True)
        os.environ[COMPILED_CODE] = str(folder)


class ShardProcess:
    """Holds one shard of a stage. Only `finish`, `link`, `slow_down` and `release` may be called beside other methods.

    The order of calls is `listen`, `build`, any number of `run`, `execute` and `call`, and `release` if the process may
    serve another stage afterwards. These situations differ from ordinary training:

    - A run that only serves inference (`spec.trains` is False) gets its engine from an extension.
    - With direct links (`spec.direct`), the rank also listens for other participants' ranks, and takes `link` calls.
    - In a supervised run, whose driver adds participants, rank 0 offers its compiled kernels after an update. A
      newcomer (`spec.is_newcomer`) takes them, so that it starts sooner.

    Args:
        spec: the participant, with its stage.
        rank: the number of this device among the participant's devices.
        rendezvous: path for the process group of several devices.
        idle: lets the process sleep while it has no work.
    """

    def __init__(self, spec: ParticipantSpec, rank: int, rendezvous: str, idle: IdleWorker) -> None:
        prepare_environment()
        self._spec = spec
        self._rank = rank
        self._rendezvous = rendezvous
        offload_dir = spec.local.offload_dir or str(Path(spec.folder) / "offload")
        self._local = dataclasses.replace(spec.shard_local, offload_dir=offload_dir)
        for prepare_process in _PREPARE_PROCESS.all():
            self._local = prepare_process(spec, self._local)
        self._compiles = self._local.compile is True or (bool(self._local.compile) and self._local.device == "cuda")
        self._kernel_files = KernelFiles(spec.folder)
        self._owes_kernels = self._compiles and spec.is_supervised and rank == 0
        """Whether it has yet to offer its compiled kernels to newcomers."""
        self._engine: Any = None
        self._extensions: list[ShardExtension] = []
        self._shard: Any = None
        self._direct: DirectRank | None = None
        self._stopwatch = Stopwatch()
        """The stopwatch of the engine, once there is one."""
        self._slow = 1.0
        self._slow_until = 0.0
        self._vectors = MappedVectors()
        self._code_buffers = MappedVectors()
        self._idle = idle
        self._tracer = StepTracer(spec, rank)
        self._step: int | None = None
        """The step of its newest work, counted from 0."""
        self._is_released = False
        self._users_interfaces = os.environ.get(GLOO_INTERFACES)
        """The engine sets this variable for its own ranks, and the links of a later stage need the user's value."""

    def describe(self) -> str:
        """Return its stage, rank and step, for Ray's dashboard. Any thread may call it."""
        place = describe_shard(self._spec.stage, self._rank, self._local)
        return place if self._step is None else f"{place}, step {self._step + 1}"

    def build(self, endpoint: Endpoint | None = None) -> BuiltStage:
        """Build the stage; return what this rank holds. `endpoint` has the id and the secret for direct links."""
        if self._compiles:
            _keep_compiled_code()
        load_engine()
        with without_collection(), self._explaining_memory():
            # Completing a checkpoint needs this slow import, during which the next checkpoint could overtake it. So
            # import now. A newcomer takes that risk to start sooner, unless it compiles: the compiler's thread must
            # not import the same modules at the same time.
            if self._spec.checkpoint.url and (self._compiles or not self._spec.is_newcomer):
                importlib.import_module("torch.distributed.checkpoint")
            built = self._build(endpoint)
        self._idle.allow_naps()
        return built

    def _build(self, endpoint: Endpoint | None) -> BuiltStage:
        from actors.shards.direct.start import prepare_backends, start_links
        from sharding.engine.engine import StageEngine
        from sharding.engine.spec import EngineSpec

        spec = self._spec
        spans_nodes = spec.direct is not None and not is_loopback(spec.direct.host)
        gloo_interfaces = prepare_backends(spec.direct.host) if spec.direct else ""
        if spec.checkpoint.copies:
            register_driver_folders()
        sections = Sections.taken_from(spec, local=self._local)
        role = role_of(spec)
        settings = EngineSpec(
            **sections,
            stage=spec.stage,
            rank=self._rank,
            rendezvous=self._rendezvous,
            codec_steps=spec.codec_steps,
            first_step=spec.checkpoint.first_commit,
            first_sample=spec.checkpoint.first_sample,
            rarely_steps=role.rarely_steps,
            shares_state=spares_disks(spec),
            in_flight=most_in_flight(spec),
            needed_memory=participant_memory(dataclasses.replace(spec, local=self._local))
            if spec.local.copies > 1
            else None,
            memory_share=(spec.needs.gpus or 1.0) * spec.needs.memory_share,
            reserved_bytes=linked_memory(spec, spec.stage, uses_nccl=spec.needs.gpus >= 1) if spec.direct else 0,
            spans_nodes=spans_nodes,
            taken_kernels=self._kernel_files.taken() if spec.is_newcomer else (),
        )
        made = (make(spec, self._local) for make in _EXTENSIONS.all())
        self._extensions = [extension for extension in made if extension is not None]
        engine = self._engine = StageEngine(settings) if spec.trains else self._extensions_engine(settings)
        for extension in self._extensions:
            extension.attach(engine)
        keep_small_heap(stage_parameters(spec.model, spec.stage))
        if role.returns_freed_memory(spec):
            return_freed_memory()
        why_no_endpoint = ""
        if endpoint is not None:
            try:
                self._direct = direct = start_links(spec, self._rank, engine, endpoint, gloo_interfaces)
            except OSError as error:
                why_no_endpoint = f"its shards cannot listen: {error.strerror or error}"
                endpoint = None
            else:
                endpoint = dataclasses.replace(
                    endpoint, addresses=(direct.address,), device=engine.device, split=direct.split
                )
        self._shard = Shard(spec, self._rank, engine, self._direct)
        self._stopwatch = engine.stopwatch
        state = tuple(TensorSlice.of(tensor) for tensor in engine.state_inventory())
        length = engine.gradient_length
        hash_ = self._shard.hash_of_new_state() if spec.trains else engine.parameter_hash()
        peak = engine.peak_flops()
        built = BuiltStage(hash_, engine.parameters_count, length, state, (os.getpid(),), peak, (engine.computes_on,))
        built = dataclasses.replace(built, stack_files=offer_stacks(spec.folder, self._rank))
        return dataclasses.replace(
            built, slower_way=engine.slower_way, endpoint=endpoint, why_no_endpoint=why_no_endpoint
        )

    def _extensions_engine(self, settings: EngineSpec) -> Any:
        for extension in self._extensions:
            if (engine := extension.make_engine(settings)) is not None:
                return engine
        raise MissingExtensionError.needed_by("A run that does not train")

    def _explaining_memory(self, *, in_pass: bool = False) -> AbstractContextManager[None]:
        from sharding.engine.device_choice import explaining_memory

        return explaining_memory(self._local, in_pass=in_pass, serves=not self._spec.trains)

    def release(self) -> Remains | None:
        """Drop the calls that wait, and end the links. Return None if only the end of the process frees this stage.

        The caller has closed the channels. It then drops this object, and calls `Remains.clear`.
        """
        from sharding.engine.single_rank import needs_deepspeed

        # DeepSpeed keeps its engines in hooks and global variables, and torch's profiler belongs to its thread.
        if needs_deepspeed(self._local.for_device()) or self._tracer.is_recording:
            return None
        self._is_released = True
        if self._direct is not None:
            self._direct.end()
        os.environ.pop(GLOO_INTERFACES, None)
        if self._users_interfaces is not None:
            os.environ[GLOO_INTERFACES] = self._users_interfaces
        engine = self._engine
        return Remains([self, engine, *engine.trained_tensors], engine.device, engine.parameters_count)

    def _begin_work(self) -> None:
        if self._is_released:
            raise ShardLostError("the shard has given up its stage")
        self._idle.wake()

    def run(self, job: Job, tensors: tuple[np.ndarray, ...]) -> JobResult:
        """Run a job on this rank's slice of a microbatch."""
        self._begin_work()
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
        compilation = self._engine.compilation
        notice = "" if compilation is None else compilation.take_notice()
        return JobResult(
            out,
            loss,
            seconds,
            self._times(),
            size,
            turn,
            shard.tally,
            shard.not_finite,
            logit,
            shard.take_sums(),
            notice,
            shard.errors.failure,
            shard.origin,
        )

    def call(self, call: ShardCall) -> Any:
        """Let the extension to which this work belongs carry it out, and return its answer."""
        self._begin_work()
        if isinstance(call, ReadParameters):
            with self._explaining_memory(), self._stopwatch.during(Activity.OTHER):
                return self._shard.read_parameters(call)
        began = time.perf_counter()
        (owner,) = (extension for extension in self._extensions if isinstance(call, extension.calls))
        with self._explaining_memory(), self._stopwatch.during(Activity.OTHER):
            answer = owner.execute(call)
            if tokens := call.tokens:
                self._wait(tokens * schedule_of(self._spec.train).cost(JobKind.FORWARD), began)
        return answer

    def listen(self) -> str:
        """Take the calls that run one at a time over a socket from now on; see `direct_channel.listen`."""
        return direct_channel.listen(self, overlaps=self._spec.trains, on_end=self._idle.wake)

    def listen_beside(self) -> str:
        """Take the calls of `link` over a socket of their own, so that they wait for no pass."""
        return direct_channel.listen(self, overlaps=False, on_end=self._idle.wake)

    def link(self, operation: LinkOperation) -> Future[ShardAnswer] | None:
        """Begin an operation of the direct links."""
        assert self._direct is not None
        if self._is_released:
            return None
        return self._direct.handle(operation)

    def _times(self) -> ShardTimes:
        seconds = {str(activity): seconds for activity, seconds in self._stopwatch.seconds.items()}
        return ShardTimes(**seconds, peak_memory=self._engine.peak_memory())

    def _pace(self, job: Job, began: float) -> None:
        """Wait as long as the emulated device, the owner's share or an injected fault requires after a job.

        The caller moves `began` forward by the codec's time, so that encoding and decoding add to the paced time.
        """
        train = self._spec.train
        self._wait(train.microbatch_size * train.seq_len * schedule_of(train).cost(job.kind), began)

    def _wait(self, tokens: float, began: float) -> None:
        """Slow down as `_pace` does, after as much work as a forward and backward pass of this many tokens."""
        if (pace := self._spec.emulate.tokens_per_s) > 0:
            time.sleep(max(0.0, tokens / pace - (time.perf_counter() - began)))
        if (share := self._spec.limits.compute_share) < 1:
            time.sleep((1 / share - 1) * (time.perf_counter() - began))
        if time.monotonic() < self._slow_until:
            time.sleep((self._slow - 1) * (time.perf_counter() - began))

    def execute(self, operation: Operation, part: SharedPart | None = None, room: SharedPart | None = None) -> Answer:
        """Carry out an operation in its turn; see `Shard.execute`.

        part: this rank's shared memory. `ExportGradient` writes the gradient there, and `ApplyUpdate` reads the average
            from there, so that neither is pickled.
        room: shared memory into which `ExportGradient` writes the quantised gradient.
        """
        self._begin_work()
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
        if self._owes_kernels and isinstance(operation, ApplyUpdate):
            self._offer_kernels()
        self._idle.wake()  # however long that took, a Ray call of `hashed` or `finish` may follow
        return answer

    def _offer_kernels(self) -> None:
        """Offer the compiled kernels to newcomers, once they are complete.

        Blocks that are compiled as a whole are complete only after their first passes.
        """
        from sharding.model.kernel_cache import used_kernels

        compilation = self._engine.compilation
        if compilation is not None and not compilation.is_done:
            return
        if kernels := used_kernels():
            self._kernel_files.offer(kernels)
        self._owes_kernels = not kernels and compilation is None

    def _as_part_of_step(self, operation: Operation) -> AbstractContextManager[None]:
        """Note the step to which an operation belongs, if it has one."""
        if not isinstance(operation, ExportGradient | InnerStep | ApplyUpdate):
            return nullcontext()
        self._step = operation.step
        is_update = not isinstance(operation, ExportGradient)
        return self._tracer.during(operation.step, "update" if is_update else "export gradient", ends_step=is_update)

    def _export(self, request: ExportGradient, part: SharedPart, room: SharedPart | None) -> GradientExported:
        """Export the gradient into shared memory. The answer's arrays are empty: the control process has that
        memory.
        """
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

    def finish(self, operation: Operation) -> Answer:
        """Wait for the hash or the write that `execute` has begun, beside later operations."""
        answer: Answer = self._shard.finish(operation)
        return answer

    def slow_down(self, factor: float, seconds: float) -> None:
        """Fault injection: for `seconds`, jobs take `factor` times as long."""
        self._slow = factor
        self._slow_until = time.monotonic() + seconds
