"""Estimates how long a participant's GPUs take for a stage with a given split. Does not import torch.

A *split* is a choice of data, tensor, expert and context parallel ranks; see `sharding.plan.splits`.

A cluster job's driver and `tessera plan` compare splits by these times. The plan knows the GPUs' data sheets. The
driver knows only their memory and whether NVLink connects them, and takes a typical GPU of either class: what decides
between splits is the ratio of FLOP/s to the bus bandwidth, which differs tenfold between the classes and little within.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from sharding.config import ModelConfig
from sharding.local_config import LocalConfig
from sharding.plan.flops import backward_cost, forward_flops
from sharding.plan.frozen_sizes import experts_in_a_group
from sharding.plan.gradient_sums import gradient_sums
from sharding.plan.keeping import Keeping, planned_keeping
from sharding.plan.memory import Microbatches
from sharding.plan.partition import StageSpec, trained_parameters
from sharding.plan.presets import matrix_parameters
from sharding.plan.rank_share import chosen_experts, expert_share, rank_share
from sharding.plan.rank_traffic import Traffic, rank_traffic
from sharding.plan.splits import Degrees
from sharding.sections import Sections

CALL_S = 40e-6
"""The latency of a call: an all-reduce of eight bytes between eight RTX 4090 (github.com/NVIDIA/nccl/issues/1530)."""
HOST_BYTES_PER_S = 22e9
"""The bandwidth between a GPU and its host: PCIe 4 with 16 lanes."""
BACKWARD_SHARE = 2 / 3
"""Gradients travel beside this part of a microbatch's kernels. ZeRO 3 also gathers weights beside the rest."""
WORTH_ANOTHER_WAY = 1.02
"""Offload, ZeRO 3 and each kind of split besides data parallelism must make a participant this much faster."""
BLOCK_S = 0.0015
"""Time to start the operations of one block for a microbatch, forward and backward, measured on a CPU core."""
EXPERT_PRODUCT_S = 0.00022
"""The same for one matrix of a group of experts."""
TRAINED_EXPERT_S = 10e-6
"""What each trained expert adds to that. With a GPU's grouped kernel, it is half as much."""
EXPERT_VALUE_BYTES = 16
"""A microbatch moves this many bytes for each trained value of a rank's experts, however few tokens they get: both
passes read it, and its gradient is written and added to the sum."""


class TypicalGpu(NamedTuple):
    """The rates that a GPU is assumed to reach in training."""

    flops: float
    memory_bytes_per_s: float
    bus: float
    """The bus bandwidth of collective calls, in bytes/s."""


WITH_NVLINK = TypicalGpu(400e12, 3000e9, 370e9)
"""An H100."""
WITH_PCIE = TypicalGpu(130e12, 850e9, 18e9)
"""Between an RTX 4090 and an L40S."""


@dataclass(frozen=True)
class SplitTimes:
    """The seconds of the busiest rank."""

    kernels_s: float
    """The time to compute a microbatch."""
    bus_s: float
    """The additional wait for the other ranks in each microbatch."""
    step_bus_s: float
    """The wait for the other ranks in each update."""


def split_times(
    run: Sections,
    stage: StageSpec,
    work: Microbatches,
    room: float,
    bus: float,
    kernels_s: Callable[[Keeping], float],
    *,
    exports_gradient: bool,
    codec_values: int,
) -> SplitTimes:
    """Return the times of a stage with the split of `run.local`.

    Args:
        run: the settings.
        stage: the participant's stage.
        work: its microbatches.
        room: the spare bytes of each GPU; see `room_on_card`. They decide what is recomputed and sent.
        bus: the bus bandwidth between the GPUs, in bytes/s.
        kernels_s: returns the busiest rank's time for the kernels of a microbatch.
        exports_gradient: see `Duties`.
        codec_values: the sums of the stage's codecs, which travel with the gradient.
    """
    model = run.model
    local = run.local
    sums = gradient_sums(model, stage, local, room, codec_values=codec_values)
    keeping = planned_keeping(model, stage, local, work, room - sums.nbytes)
    traffic = rank_traffic(
        model,
        stage,
        run.optimizer,
        local,
        work,
        room,
        codec_values=codec_values,
        recomputed_blocks=len(stage.layers) - keeping.blocks,
        exports_gradient=exports_gradient,
    )

    def seconds(calls: Traffic) -> float:
        return calls.calls * CALL_S + calls.nbytes / bus if bus < math.inf else 0.0

    computing_s = kernels_s(keeping)
    beside_s = seconds(traffic.data_microbatch)
    if local.zero_stage == 3 and local.offload != "none":  # both passes fetch the rank's weights from the host
        beside_s += 2 * 2 * trained_parameters(model, stage) / local.world_size / HOST_BYTES_PER_S
    # Data parallel traffic overlaps with the kernels, so only its excess over them costs time.
    hidden_s = computing_s * (1.0 if local.zero_stage == 3 else BACKWARD_SHARE)
    return SplitTimes(computing_s, seconds(traffic.activations) + max(0.0, beside_s - hidden_s), seconds(traffic.step))


def typical_kernels_s(
    model: ModelConfig, stage: StageSpec, local: LocalConfig, work: Microbatches, gpu: TypicalGpu, keeping: Keeping
) -> float:
    """Return the busiest rank's time for the kernels of a microbatch, from its FLOPs."""
    # In units of a forward pass: forward, backward, and the recomputed share of the blocks.
    passes = 1 + backward_cost(model, stage, work.tokens) + (1 - keeping.blocks / max(1, len(stage.layers)))
    flops = passes * forward_flops(model, stage, work.tokens) * -(-work.sequences // local.row_ranks)
    gpu_s = flops / row_speedup(model, stage, local, work.tokens) / gpu.flops
    gpu_s += expert_weight_bytes(model, stage, local) / gpu.memory_bytes_per_s
    return max(gpu_s, launch_s(model, stage, local))  # the host starts kernels while the GPU computes


def row_speedup(model: ModelConfig, stage: StageSpec, local: LocalConfig, tokens: int) -> float:
    """Return how many times as fast as one GPU the ranks compute a sequence. They get whole heads and experts."""
    tensor = local.tensor_parallel
    ranks = tensor * local.context_parallel
    if ranks * local.expert_parallel == 1:
        return 1.0
    flops = forward_flops(model, stage, tokens)
    imbalance = 1.0  # the busiest rank's work over an even share
    if model.generic:
        matrices = [matrix for layer in stage.layers for matrix in model.generic.kind(layer).matrices if matrix.experts]
        for matrix in matrices:
            used = 2 * tokens * chosen_experts(model) * math.prod(matrix.shape) / flops
            imbalance += used * (expert_share(matrix.experts, local) * local.slices - 1)
        imbalance *= rank_share(model, stage, local).dense * tensor  # all ranks compute the modules that are not split
    else:
        projections = 1 - 3 * model.hidden_size * model.intermediate_size / matrix_parameters(model)
        imbalance += projections * _excess_heads(model, tensor)
    if local.context_parallel > 1:
        attention = 1 - tokens * forward_flops(model, stage, 1) / flops
        imbalance += attention * _excess_heads(model, ranks)
    return ranks / imbalance


def _excess_heads(model: ModelConfig, ranks: int) -> float:
    """Return by which share the busiest rank has more heads than the mean."""
    return math.ceil(model.num_heads / ranks) * ranks / model.num_heads - 1


def expert_weight_bytes(model: ModelConfig, stage: StageSpec, local: LocalConfig) -> float:
    """Return what a microbatch moves in the busiest rank's memory for the weights of its trained experts."""
    if model.generic is None or model.lora_rank:
        return 0.0
    matrices = (matrix for layer in stage.layers for matrix in model.generic.kind(layer).matrices if matrix.experts)
    return EXPERT_VALUE_BYTES * sum(matrix.size * expert_share(matrix.experts, local) for matrix in matrices)


def launch_s(model: ModelConfig, stage: StageSpec, local: LocalConfig) -> float:
    """Return a rank's time to start the kernels of a microbatch. Trained experts are one group, frozen ones several."""
    seconds = BLOCK_S * len(stage.layers)
    if model.generic is None:
        return seconds
    for matrix in (matrix for layer in stage.layers for matrix in model.generic.kind(layer).matrices if matrix.experts):
        experts = round(matrix.experts * expert_share(matrix.experts, local))
        if model.lora_rank:
            seconds += EXPERT_PRODUCT_S * -(-experts // experts_in_a_group(math.prod(matrix.shape)))
        else:
            seconds += EXPERT_PRODUCT_S + TRAINED_EXPERT_S * experts
    return seconds


def handicap(degrees: Degrees) -> float:
    """Return the factor on a split's time by which simpler ones win when the estimates are close."""
    splits = (degrees.tensor_parallel, degrees.expert_parallel, degrees.context_parallel)
    complications = sum([degrees.offload != "none", degrees.zero_stage == 3, *(ranks > 1 for ranks in splits)])
    return WORTH_ANOTHER_WAY**complications
