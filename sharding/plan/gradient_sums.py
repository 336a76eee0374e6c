"""Chooses how data parallel ranks add up their gradients, given their spare memory. Does not import torch.

`estimate_memory` gives the least that a shard needs: a rank then keeps its part of the sum, and gradients travel to it
in buckets during every backward pass. A rank that has room for the whole sum keeps that instead, and the ranks exchange
it once a step. The engine and the plan choose with the same function.
"""

from __future__ import annotations

from dataclasses import dataclass

from sharding.config import ModelConfig
from sharding.local_config import LocalConfig
from sharding.plan.frozen_sizes import weight_bytes
from sharding.plan.optimizer_traits import table_parameters
from sharding.plan.partition import StageSpec, trained_parameters
from sharding.plan.presets import largest_matrix
from sharding.plan.rank_share import rank_share

FP32 = 4
MIN_BUCKET = 1 << 22
"""The values of a large stage's smallest bucket: 16 MiB in fp32, beside which a call's latency is short."""
FEWEST_BUCKETS = 8
"""Spare memory enlarges the buckets until a stage has this many. The last one travels after the backward pass."""
FEWEST_UPDATE_BUCKETS = 4
BUCKET_COPIES = 2
"""One bucket travels while the gradients of the next one are computed."""


@dataclass(frozen=True)
class GradientSums:
    """What a data parallel rank keeps during a step."""

    is_whole: bool = False
    """Whether it keeps the whole sum of its own gradients, so that the ranks exchange gradients once a step."""
    bucket: int = MIN_BUCKET
    """Otherwise, this many values travel together during the backward pass."""
    keeps_weights: bool = False
    """Whether ZeRO 3 gathers the weights once a step, and not for every microbatch."""
    nbytes: int = 0
    """The memory that this takes on the rank's device, beyond the least that the shard needs."""


def gradient_sums(
    model: ModelConfig, stage: StageSpec, local: LocalConfig, room: float, *, on_gpu: bool = True, codec_values: int = 0
) -> GradientSums:
    """Choose the way of summing that has the least traffic and fits into `room`.

    Args:
        model: the run's model.
        stage: the participant's stage.
        local: how its devices share the stage.
        room: the bytes that the fullest device has beyond `estimate_memory`; see `keeping.room_on_card`.
        on_gpu: whether the devices are GPUs. With `local.dtype=auto`, those are assumed to compute in bf16.
        codec_values: the size of the codecs' sums, which travel with the gradient.
    """
    ranks = local.copies
    if ranks == 1:
        return GradientSums(is_whole=True)
    share = rank_share(model, stage, local)
    values = round(trained_parameters(model, stage) * share.trained) + codec_values
    part = -(-values // ranks)
    # `estimate_memory` already includes a copy of a rank's piece of one parameter, and for the update's blocks.
    largest = min(part, round(largest_parameter(model, stage) * share.dense))
    largest_bucket = -(-values // FEWEST_BUCKETS)
    smallest_bucket = max(1, min(MIN_BUCKET, largest_bucket), largest // BUCKET_COPIES)
    bucket_bytes = BUCKET_COPIES * FP32
    rest_of_sum = FP32 * part * (ranks - 1)
    if rest_of_sum > max(0.0, room):
        affordable = smallest_bucket + int(max(0.0, room) // bucket_bytes)
        bucket = max(smallest_bucket, min(affordable, largest_bucket))
        return GradientSums(bucket=bucket, nbytes=bucket_bytes * (bucket - smallest_bucket))
    size = 2 if local.compute_type(model.dtype, has_bf16=on_gpu) == "bf16" else FP32
    weights = round(weight_bytes(model, stage, size, on_gpu=on_gpu).parameters * share.weights)
    if _may_keep_weights(local) and rest_of_sum + weights <= room:
        return GradientSums(is_whole=True, keeps_weights=True, nbytes=rest_of_sum + weights)
    return GradientSums(is_whole=True, nbytes=rest_of_sum)


def update_bucket(values: int, largest: int) -> int:
    """Return the values of a bucket in which the update moves parameters with this many values together.

    `estimate_memory` already includes the `largest` parameter. A small stage gets smaller buckets, too.
    """
    return max(1, largest, min(MIN_BUCKET, values // FEWEST_UPDATE_BUCKETS))


def largest_parameter(model: ModelConfig, stage: StageSpec) -> int:
    """Return the values of a stage's largest trained parameter, or a bound of them."""
    table = model.hidden_size * model.vocab_size if table_parameters(model, stage) else 0
    return min(trained_parameters(model, stage), max(largest_matrix(model), table))


def _may_keep_weights(local: LocalConfig) -> bool:
    """Whether ZeRO 3 gathers weights, and the user has neither offloaded them nor told DeepSpeed how many to keep."""
    settings = local.deepspeed.get("zero_optimization")
    is_tuned = isinstance(settings, dict) and any(
        name.startswith("stage3_") and value != "auto" for name, value in settings.items()
    )
    return local.zero_stage == 3 and local.offload == "none" and not is_tuned
