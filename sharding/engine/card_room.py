"""Hands the free memory of a card to microbatches, so that they recompute and offload less."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import torch
import torch.distributed as dist

from sharding.accelerators import accelerator
from sharding.codecs.gradient_layout import codec_sums
from sharding.plan.keeping import Keeping, TokenBytes, room_on_card
from sharding.plan.memory import GPU_CONTEXT, Duties, Microbatches, estimate_memory
from sharding.plan.partition import StageSpec
from sharding.sections import Sections
from sharding.train_config import ScheduleName


class CardRoom:
    """Decides what each microbatch keeps; see `sharding.plan.keeping`.

    Args:
        run: the settings, whose `local.dtype` is the type that the card computes with.
        stage: that the shard computes.
        device: the card.
        taken: returns the room that the microbatches in flight have.
        in_flight: how many of them there are at most.
    """

    def __init__(
        self, run: Sections, stage: StageSpec, device: str, taken: Callable[[], int], in_flight: int = 1
    ) -> None:
        self._device = device
        self._taken = taken
        self._world_size = run.local.world_size
        weights_apart = run.train.schedule == ScheduleName.ZERO_BUBBLE
        work = Microbatches(run.train.microbatch_size, run.train.seq_len, in_flight, weights_apart)
        duties = Duties(averaging=run.averaging, codec_values=codec_sums(run.model, stage, run.codec))
        needed = estimate_memory(run.model, stage, run.optimizer, run.local, work, on_gpu=True, duties=duties)
        self._least = needed.gpu.total - GPU_CONTEXT
        self.host_bytes = needed.machine.total
        """About what the shard needs in the machine's memory."""
        self._sizes = TokenBytes.of(run.model, stage, run.local, work)

    def spare_bytes(self) -> int:
        """Return what is left of the card if the shard keeps only what it must. Other programs may take more."""
        card = accelerator(self._device)
        free, _ = card.memory()
        _, reserved = card.own_memory()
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
