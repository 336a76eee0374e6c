"""Measures the free memory of a machine and its GPUs, and estimates whether stages fit into it.

`shortage` compares the estimates for some participants with what is free. A participant calls `stage_capacity` when it
starts, so that leaders give it only stages that fit. The estimates build on `estimate_memory`, and add what direct
links and extensions need.

The estimates nest: `stage_memory` is that of training alone, `member_memory` adds direct links and extensions, and
`participant_memory` lets a participant's role replace the estimate. Each is for one shard.
"""

from __future__ import annotations

import dataclasses
import math
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from actors.interface.direct_links import has_direct_links, kept_for_checks
from actors.interface.role import role_of, spares_disks
from actors.interface.spec import ParticipantSections, ParticipantSpec, step_setup
from actors.steps.pipeline.schedules import schedule_of
from actors.steps.shared.endpoints import MAX_PEERS
from sharding.codecs.formats import Direction, boundary_bytes_per_token
from sharding.codecs.gradient_layout import codec_sums
from sharding.devices import BF16_CAPABILITY
from sharding.extensions import Hook, MissingExtensionError
from sharding.limits import available_memory
from sharding.local_config import LocalConfig
from sharding.measurement.amd import amd_cards
from sharding.measurement.nvidia import Card, find_driver
from sharding.plan.memory import (
    COMPILED_FROM,
    COMPILER,
    FP32,
    Duties,
    MemoryEstimate,
    Microbatches,
    estimate_memory,
    nvlink_bytes,
)
from sharding.plan.partition import StageSpec, trained_parameters
from sharding.sections import Sections

CHANNEL_BYTES = 100 << 20
"""What NCCL takes of a GPU for one direction between two ranks."""
_AddMemory = Callable[[ParticipantSections, StageSpec, MemoryEstimate | None, bool], MemoryEstimate | None]
_ADD_MEMORY: Hook[_AddMemory] = Hook("actors", "shard_hooks", "add_memory")
"""Takes a shard's estimate, which is None without training, and whether it has a GPU. Adds an extension's needs."""


@dataclass(frozen=True)
class FreeMemory:
    """The free memory of a machine and of its GPUs, in bytes."""

    machine: int
    gpus: tuple[int, ...] = ()
    """The free memory of each GPU."""
    has_bf16: bool = True
    """Whether all GPUs have tensor cores for bf16. Otherwise `local.dtype=auto` may mean fp32."""
    has_nvlink: bool = False
    """Whether NVLink connects them, for which NCCL takes more memory."""


def free_memory() -> FreeMemory:
    """Ask the operating system, and NVIDIA's driver or torch's ROCm build if there is one."""
    if amd := amd_cards():
        free = tuple(card.free_bytes for card in amd)
        return FreeMemory(available_memory(), free, all(card.has_bf16 for card in amd))
    cards: tuple[Card, ...] = ()
    if (driver := find_driver()) is not None:
        # Some versions of Ray hide all GPUs from an actor that has reserved none.
        cards = driver.visible_cards() if os.environ.get("CUDA_VISIBLE_DEVICES") else driver.cards
    gpus = tuple(card.free_bytes for card in cards if card.free_bytes is not None)
    has_bf16 = all(card.capability >= BF16_CAPABILITY for card in cards)
    return FreeMemory(available_memory(), gpus, has_bf16, any(card.has_nvlink for card in cards))


_REPLICA_COUNTS: Hook[Callable[[Sections], tuple[int, int] | None]] = Hook("actors", "shard_hooks", "replica_counts")
"""See `_replica_counts`; None if `layout.replicas` says it."""


@dataclasses.dataclass(frozen=True)
class Shortage:
    """A GPU or a machine's memory that is too small for the participants that will use it."""

    needed: float
    """The needed memory, in bytes."""
    free: float
    """The free memory, in bytes."""
    place: str


def participant_memory(spec: ParticipantSpec) -> MemoryEstimate:
    """Return what each shard of a participant needs."""
    if (estimate := role_of(spec).shard_memory(spec)) is not None:
        return estimate
    gpus = spec.needs.gpus
    return member_memory(spec, spec.stage, on_gpu=gpus > 0, shares_gpu=gpus < 1)


def member_memory(
    run: ParticipantSections, stage: StageSpec, *, on_gpu: bool, shares_gpu: bool = False
) -> MemoryEstimate:
    """Return the memory of each shard of a participant that would serve this stage with these settings."""
    duties = {"checkpoints": bool(run.checkpoint.url), "checks": run.consensus.check_share > 0}
    estimate = stage_memory(run, stage, on_gpu=on_gpu, **duties) if run.trains else None
    if estimate is not None and has_direct_links(run):
        linked = linked_memory(run, stage, uses_nccl=on_gpu and not shares_gpu)
        estimate = _with_links(estimate, run, stage, linked, on_gpu=on_gpu)
    for add_memory in _ADD_MEMORY.all():
        estimate = add_memory(run, stage, estimate, on_gpu)
    if estimate is None:
        raise MissingExtensionError.needed_by("A run that does not train")
    return estimate


def linked_memory(run: ParticipantSections, stage: StageSpec, *, uses_nccl: bool) -> int:
    """Return what direct links take of each rank's device: the average, the results in transit, and NCCL's buffers.

    The estimate assumes the most replicas that the run may grow to.
    """
    layout = run.layout
    replicas = max(layout.replicas, layout.max_replicas) + layout.spares
    average = 0
    if replicas > 1:
        average = FP32 * math.ceil(trained_parameters(run.model, stage) / run.local.world_size)
    neighbours = (not stage.embedding) + (not stage.head)  # the stages before and after this one
    tokens = run.local.rank_tokens(run.train.microbatch_size, run.train.seq_len)
    boundary = max(0, stage.index - 1 if stage.head else stage.index)  # the last stage has only the one before it
    result = tokens * boundary_bytes_per_token(run.codec.at(boundary), run.model, Direction.FORWARD)
    held_results = kept_for_checks(run) + most_in_flight(run)
    results = math.ceil(result) * held_results if neighbours else 0
    # Two directions for each peer: the other replicas of this stage, and all replicas of its neighbours.
    channels = 2 * min(MAX_PEERS, replicas - 1 + neighbours * replicas)
    nccl_buffers = channels * CHANNEL_BYTES if uses_nccl else 0
    return average + results + nccl_buffers


def _with_links(
    estimate: MemoryEstimate, run: ParticipantSections, stage: StageSpec, linked: int, *, on_gpu: bool
) -> MemoryEstimate:
    """Add the memory of direct links to an estimate.

    Host memory for an average stays in the estimate, since averages use the encrypted links if a direct link fails.
    """
    if on_gpu:
        return MemoryEstimate(estimate.machine, dataclasses.replace(estimate.gpu, averaging=linked))
    machine = estimate.machine
    compiles = trained_parameters(run.model, stage) // run.local.world_size >= COMPILED_FROM
    imports = machine.imports + COMPILER if compiles else machine.imports
    machine = dataclasses.replace(machine, imports=imports, averaging=max(machine.averaging, linked))
    return MemoryEstimate(machine, estimate.gpu)


def _replica_counts(run: Sections) -> tuple[int, int]:
    """Return the fewest replicas that a stage may have, and the number for which its averages are sized."""
    offered = (counts(run) for counts in _REPLICA_COUNTS.all())
    return next(filter(None, offered), (run.layout.replicas, run.layout.replicas))


def most_in_flight(run: Sections) -> int:
    """Return how many microbatches a replica may have in flight."""
    fewest, _ = _replica_counts(run)
    return min(schedule_of(run.train).in_flight(run.layout.stages), math.ceil(run.train.num_microbatches / fewest))


def stage_memory(
    run: Sections,
    stage: StageSpec,
    *,
    on_gpu: bool,
    checkpoints: bool = False,
    checks: bool = False,
    only_holds: bool = False,
) -> MemoryEstimate:
    """Return what each shard of a stage needs with these settings.

    checkpoints: the participant writes checkpoints.
    checks: it recomputes other replicas' passes for spot checks.
    only_holds: it is a *holder*, which keeps a stage's state for others, and trains only if nobody else can.
    """
    train = run.train
    layout = run.layout
    _, replicas = _replica_counts(run)
    flying = most_in_flight(run)
    work = Microbatches(
        train.microbatch_size, train.seq_len, 1 if only_holds else flying, schedule_of(train).weights_apart
    )
    sums = codec_sums(run.model, stage, run.codec)
    snapshots = train.local_snapshot_interval > 0
    spares_disk = spares_disks(run)
    may_grow = layout.max_replicas > 1 or layout.spares > 0
    duties = Duties(
        True, replicas, run.averaging, snapshots, checkpoints, checks, sums, spares_disk, only_holds, may_grow
    )
    return estimate_memory(run.model, stage, run.optimizer, run.local, work, on_gpu=on_gpu, duties=duties)


def shortage(group: Sequence[ParticipantSpec], free: FreeMemory) -> Shortage | None:
    """Return what is too small for these participants, or None."""
    estimates = [(spec, participant_memory(spec if free.has_bf16 else _on_old_cards(spec))) for spec in group]
    gpus = sorted(free.gpus, reverse=True)
    taken = 0.0
    largest_first = sorted(estimates, key=lambda pair: -pair[1].gpu.total) if gpus else []
    for spec, estimate in largest_first:
        # At best, the largest shards get the emptiest GPUs. With unequal shares, the estimate is that of the largest.
        taken += spec.needs.gpus * spec.local.full_size_gpus
        # The shard's share of the last GPU that is taken so far. 1e-6 absorbs rounding in the sum of the shares.
        available = gpus[min(len(gpus), math.ceil(taken - 1e-6)) - 1] * spec.needs.gpus
        on_gpu = estimate.gpu.total
        if free.has_nvlink and spec.needs.gpus >= 1:  # ranks that share a GPU do not use NCCL
            on_gpu += nvlink_bytes(spec.local.world_size)
        if on_gpu > available:
            return Shortage(on_gpu, available, "a GPU")
    needed = sum(estimate.machine.total * spec.local.world_size for spec, estimate in estimates)
    return Shortage(needed, free.machine, "the memory") if needed > free.machine else None


def _on_old_cards(spec: ParticipantSpec) -> ParticipantSpec:
    return dataclasses.replace(spec, local=without_bf16(spec)) if spec.needs.gpus else spec


def without_bf16(run: Sections) -> LocalConfig:
    """Return the local settings with the dtype that they mean on GPUs without tensor cores for bf16."""
    return dataclasses.replace(run.local, dtype=run.local.compute_type(run.model.dtype, has_bf16=False))


def stage_capacity(spec: ParticipantSpec, free: FreeMemory) -> int:
    """Return the `StepSetup.stage_bytes` up to which all stages fit this participant; 0 if there is no limit.

    Leaders compare these numbers, because they know neither its devices nor its settings.
    """
    if spec.local.ignore_memory_estimate:
        return 0
    sizes = enumerate(step_setup(spec).stage_bytes)
    return min((size - 1 for stage, size in sizes if shortage([spec.serving(stage)], free)), default=0)
