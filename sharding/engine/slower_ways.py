"""Tells the user what it costs if a shard has less memory to spare than its plan assumes.

With less memory, a shard falls back to a *slower way*: its ranks exchange gradients or gather weights for every
microbatch, or it recomputes more blocks. `card_room.py` asks for the warning's text while the engine is built.
"""

from __future__ import annotations

import math
import time
from dataclasses import replace

import torch
import torch.distributed as dist

from sharding.accelerators import accelerator
from sharding.codecs.gradient_layout import codec_sums
from sharding.plan.gradient_sums import FP32, MIN_BUCKET, gradient_sums
from sharding.plan.keeping import planned_keeping
from sharding.plan.memory import Microbatches
from sharding.plan.partition import StageSpec
from sharding.plan.rank_traffic import rank_traffic
from sharding.sections import Sections

_TRIALS = 3
_PASS_COST = 3
"""A block's two passes cost this many of its forward passes. Recomputing it adds one."""


def slower_way(run: Sections, stage: StageSpec, device: str, work: Microbatches, room: int, planned_room: int) -> str:
    """Return the end of a sentence about the participant, or an empty text if it is as fast as planned.

    A collective call, with the same arguments on all ranks. Gradients that travel for every microbatch are always
    named, since a plan may have assumed a larger GPU than this one.

    Args:
        run: the settings, whose `local.dtype` is the type that the device computes with.
        stage: that the shard computes.
        device: that it computes on.
        work: the microbatches in flight.
        room: the bytes that the fullest device has to spare.
        planned_room: those that it would have if nothing else used it, and the estimates were right.
    """
    model = run.model
    local = run.local
    on_gpu = device != "cpu"
    values = codec_sums(model, stage, run.codec)
    actual, planned = (
        rank_traffic(model, stage, run.optimizer, local, work, spare, on_gpu=on_gpu, codec_values=values)
        for spare in (room, max(room, planned_room))
    )
    if not actual.sums.is_whole:
        whole = gradient_sums(model, stage, replace(local, zero_stage=2), math.inf, on_gpu=on_gpu, codec_values=values)
        cost = _traffic(run, device, actual.data_microbatch.nbytes)
        return f"{_lacks(whole.nbytes - room, on_gpu)} to keep the sum of its gradients, {cost}"
    if planned.sums.keeps_weights and not actual.sums.keeps_weights:
        cost = _traffic(run, device, actual.data_microbatch.nbytes)
        return f"{_lacks(planned.sums.nbytes - room, on_gpu)} to keep its weights gathered, {cost}"
    if not on_gpu:
        return ""
    kept = planned_keeping(model, stage, local, work, room - actual.sums.nbytes).blocks
    hoped = planned_keeping(model, stage, local, work, planned_room - planned.sums.nbytes).blocks
    if kept >= hoped:
        return ""
    blocks = len(stage.layers)
    # In forward passes of one block: the extra recomputations, over the planned passes and recomputations.
    longer = (hoped - kept) / (_PASS_COST * blocks + blocks - hoped)
    return (
        f"has {(planned_room - room) / 2**30:.2f} GiB less free on a GPU than planned, so it recomputes "
        f"{blocks - kept} of its {blocks} blocks instead of {blocks - hoped}, and computes about {longer:.0%} longer"
    )


def _lacks(nbytes: int, on_gpu: bool) -> str:
    return f"lacks {nbytes / 2**30:.2f} GiB {'on a GPU' if on_gpu else 'in each rank'}"


def _traffic(run: Sections, device: str, nbytes: int) -> str:
    """Return what it costs to exchange this much for each microbatch. A part of it may hide behind the passes."""
    microbatches = math.ceil(run.train.num_microbatches / run.layout.replicas)
    seconds = microbatches * nbytes * _seconds_per_byte(device)
    return (
        f"so its ranks exchange {nbytes / 1e9:.3g} GB for every microbatch instead of once a step. "
        f"That takes them up to {seconds:.1f} s a step"
    )


def _seconds_per_byte(device: str) -> float:
    """Measure the time that a reduction between the ranks takes for each byte. A collective call."""
    bucket = torch.zeros(MIN_BUCKET, device=device)
    times = []
    for _ in range(_TRIALS):
        began = time.perf_counter()
        dist.reduce(bucket, 0)
        accelerator(device).synchronize()
        times.append(time.perf_counter() - began)
    return min(times[1:]) / (FP32 * MIN_BUCKET)  # the first call waits for the last rank
