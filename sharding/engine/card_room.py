"""Hands out a device's spare memory: first to the sum of the gradients, then to the activations of microbatches.

The *room* is the memory that remains beyond the least that the shard needs. While the engine is built, `choose_sums`
decides whether each data parallel rank has room for the whole sum. Before each training pass, `CardRoom` decides how
many blocks keep their activations instead of recomputing them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import torch
import torch.distributed as dist

from sharding.accelerators import accelerator
from sharding.codecs.gradient_layout import codec_sums
from sharding.engine.slower_ways import slower_way
from sharding.limits import available_memory, own_memory
from sharding.plan.gradient_sums import GradientSums, gradient_sums
from sharding.plan.keeping import UNUSED_SHARE, Keeping, TokenBytes, room_on_card
from sharding.plan.memory import Duties, MemoryEstimate, Microbatches, estimate_memory
from sharding.plan.partition import StageSpec
from sharding.sections import Sections
from sharding.train_config import ScheduleName


def choose_sums(
    run: Sections, stage: StageSpec, device: str, in_flight: int, needed: MemoryEstimate | None, share: float
) -> GradientSums:
    """Return how data parallel ranks add up gradients. The fullest device decides for all. A collective call.

    Args:
        run: the settings, whose `local.dtype` is the type that the device computes with.
        stage: that the shard computes.
        device: that it computes on.
        in_flight: how many microbatches are between their passes at most.
        needed: the least that the shard needs; by default that of an engine without other duties.
        share: the participant's share of the device's memory.
    """
    if run.local.copies == 1:
        return GradientSums(is_whole=True)
    room, _ = _rooms(run, stage, device, in_flight, needed, share)
    return _sums(run, stage, device, room)


def choose_and_explain_sums(
    run: Sections, stage: StageSpec, device: str, in_flight: int, needed: MemoryEstimate | None, share: float
) -> tuple[GradientSums, str]:
    """Return the result of `choose_sums`, and that of `slower_way`. A collective call."""
    adapts_checkpointing = run.local.activation_checkpointing == "auto" and accelerator(device).has_streams
    if run.local.copies == 1 and not adapts_checkpointing:
        return GradientSums(is_whole=True), ""
    room, planned_room = _rooms(run, stage, device, in_flight, needed, share)
    slower = slower_way(run, stage, device, _microbatches(run, in_flight), room, planned_room)
    return _sums(run, stage, device, room), slower


def _sums(run: Sections, stage: StageSpec, device: str, room: int) -> GradientSums:
    codec_values = codec_sums(run.model, stage, run.codec)
    return gradient_sums(run.model, stage, run.local, room, on_gpu=device != "cpu", codec_values=codec_values)


def _rooms(
    run: Sections, stage: StageSpec, device: str, in_flight: int, needed: MemoryEstimate | None, share: float
) -> tuple[int, int]:
    """Return the bytes that the fullest device has to spare, and those that the plan expects it to have."""
    on_gpu = device != "cpu"
    needed = needed or _estimate(run, stage, in_flight, on_gpu=on_gpu)
    if on_gpu:
        gpu = accelerator(device)
        free, total = gpu.memory()
        _, reserved = gpu.own_memory()
        # `imports` is CUDA's and NCCL's memory. It is not free any more, but `needed.gpu.total` counts it, too.
        usable = min(free + reserved + needed.gpu.imports, share * total)
        room = usable - UNUSED_SHARE * share * total - needed.gpu.total
        planned_room = room_on_card(share * total, needed.gpu.total)
    else:
        usable = share * available_memory() / run.local.world_size + own_memory()
        room = (1 - UNUSED_SHARE) * usable - needed.machine.total
        planned_room = 0
    rooms = (max(0, round(room)) if share else 0, planned_room)
    if run.local.world_size == 1:
        return rooms
    least = torch.tensor(rooms, device=device)
    dist.all_reduce(least, dist.ReduceOp.MIN)
    least_room, least_planned = least.tolist()
    return least_room, least_planned


def _microbatches(run: Sections, in_flight: int) -> Microbatches:
    weights_apart = run.train.schedule == ScheduleName.ZERO_BUBBLE
    return Microbatches(run.train.microbatch_size, run.train.seq_len, in_flight, weights_apart)


def _estimate(run: Sections, stage: StageSpec, in_flight: int, *, on_gpu: bool) -> MemoryEstimate:
    work = _microbatches(run, in_flight)
    duties = Duties(averaging=run.averaging, codec_values=codec_sums(run.model, stage, run.codec))
    return estimate_memory(run.model, stage, run.optimizer, run.local, work, on_gpu=on_gpu, duties=duties)


class CardRoom:
    """Decides which activations each microbatch keeps on the GPU; see `sharding.plan.keeping`.

    Args:
        run: the settings, whose `local.dtype` is the type that the GPU computes with.
        stage: that the shard computes.
        device: the GPU.
        taken: returns the room that the microbatches in flight have.
        in_flight: how many of them there are at most.
        sums_bytes: the room that the sum of the gradients has taken.
    """

    def __init__(
        self,
        run: Sections,
        stage: StageSpec,
        device: str,
        taken: Callable[[], int],
        in_flight: int = 1,
        sums_bytes: int = 0,
    ) -> None:
        self._device = device
        self._taken = taken
        self._world_size = run.local.world_size
        needed = _estimate(run, stage, in_flight, on_gpu=True)
        self._least = needed.gpu.total - needed.gpu.imports + sums_bytes
        self.host_bytes = needed.machine.total
        """About what the shard needs in host memory."""
        self._sizes = TokenBytes.of(run.model, stage, run.local, _microbatches(run, in_flight))

    def spare_bytes(self) -> int:
        """Return what is left of the GPU if the shard keeps only what it must. Other programs may take more."""
        gpu = accelerator(self._device)
        free, _ = gpu.memory()
        _, reserved = gpu.own_memory()
        return free + reserved - self._least

    def keeping(self, tokens: int) -> Keeping:
        """Return what a microbatch with this many tokens may keep now. A collective call."""
        total = accelerator(self._device).properties().memory_bytes
        room = room_on_card(total, total - self.spare_bytes()) - self._taken()
        keeping = self._sizes.keeping(tokens, room)
        if self._world_size == 1:
            return keeping
        # A block that is computed again makes collective calls, so all ranks must recompute the same ones.
        fewest = torch.tensor(keeping.blocks, device=self._device)
        dist.all_reduce(fewest, dist.ReduceOp.MIN)
        blocks = int(fewest)
        return keeping if blocks == keeping.blocks else replace(keeping, blocks=blocks, offloads=True)
