"""Estimates the collective calls and bytes between the GPUs of one participant. Does not import torch.

`sharding.plan.split_times` turns the result of `rank_traffic` into seconds, to compare ways of splitting a stage.

Bytes are counted as nccl-tests count them, so that a call takes its latency plus its bytes over the *bus bandwidth*.
Among n ranks, a reduce-scatter or an all-gather counts (n - 1) / n of the whole tensor, an all-reduce twice that, and a
reduce or a broadcast all of it. An all-to-all counts what a rank sends to the others.

Calls with a few numbers for a microbatch or a token are left out.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from sharding.config import ModelConfig, OptimizerConfig
from sharding.local_config import LocalConfig
from sharding.plan.frozen_sizes import weight_bytes
from sharding.plan.gradient_sums import FP32, GradientSums, gradient_sums, largest_parameter, update_bucket
from sharding.plan.memory import MAX_GATHERED, Microbatches
from sharding.plan.optimizer_traits import table_parameters, traits
from sharding.plan.partition import StageSpec, trained_parameters
from sharding.plan.presets import block_matrices
from sharding.plan.rank_share import chosen_experts, layer_experts, rank_share, table_share
from sharding.zero.deepspeed_config import PREFETCH_SIZE

PARAMETER_GROUPS = 2
"""ZeRO 1 and 2 gather the weights with and without weight decay in one call each."""


@dataclass(frozen=True)
class Traffic:
    """Collective calls of one rank."""

    calls: int = 0
    nbytes: int = 0

    def __add__(self, other: Traffic) -> Traffic:
        return Traffic(self.calls + other.calls, self.nbytes + other.nbytes)


@dataclass(frozen=True)
class RankTraffic:
    """What one rank exchanges with the others."""

    sums: GradientSums
    """Whether the whole sum fits, and the memory that the choice takes."""
    activations: Traffic = Traffic()
    """What tensor, expert and context parallel ranks exchange for each microbatch. The passes wait for these."""
    data_microbatch: Traffic = Traffic()
    """Buckets of gradients, and the weights that ZeRO 3 gathers, for each microbatch. They travel beside the passes."""
    step: Traffic = Traffic()
    """The sum, the update's gradients and the new weights, for each step of the optimizer. The GPUs wait for these."""
    hash: Traffic = Traffic()
    """Master weights for the hash of a commit. They travel through the host's memory, beside the next step."""


def rank_traffic(
    model: ModelConfig,
    stage: StageSpec,
    optimizer: OptimizerConfig,
    local: LocalConfig,
    work: Microbatches,
    room: float,
    *,
    on_gpu: bool = True,
    codec_values: int = 0,
    recomputed_blocks: int | None = None,
    exports_gradient: bool = False,
) -> RankTraffic:
    """Return the traffic of a stage's busiest rank.

    `room`, `on_gpu` and `codec_values` are those of `gradient_sums`. `recomputed_blocks` is the number of blocks that
    are computed twice: by default all with `local.activation_checkpointing`, and else none. For `exports_gradient`,
    see `Duties`.

    The main part below counts the traffic among *copies*, the ranks that hold the same slices. Their gradients travel
    once a step if the whole sum fits, and else in buckets for every microbatch. ZeRO 1 and 2 gather the new weights
    once a step. ZeRO 3 gathers them for every microbatch, unless there is room to keep them.
    """
    sums = gradient_sums(model, stage, local, room, on_gpu=on_gpu, codec_values=codec_values)
    if local.world_size == 1:
        return RankTraffic(sums)
    size = 2 if local.compute_type(model.dtype, has_bf16=on_gpu) == "bf16" else FP32
    zero = max(2, local.zero_stage) if size < FP32 else local.zero_stage
    if recomputed_blocks is None:
        recomputed_blocks = len(stage.layers) if local.recomputes else 0
    ranks = local.copies
    share = rank_share(model, stage, local)
    values = trained_parameters(model, stage) * share.trained
    others = (ranks - 1) / ranks
    microbatch = Traffic()
    step = _update(model, stage, optimizer, local, zero, exports_gradient or codec_values > 0)
    if share.replicated:  # each element goes to the rank that adds it, and its sum to all ranks that update it
        replicated = round(trained_parameters(model, stage) * share.replicated)
        one_way = _all_to_all(model, stage, replicated, replicated / ranks * (1 - 1 / local.world_size))
        step += one_way + one_way
    if ranks > 1 and sums.is_whole:
        step += Traffic(1, round(FP32 * (values + codec_values) * others))
    elif ranks > 1:  # a bucket has a call for each rank that keeps some of it
        buckets = math.ceil((values + codec_values) / sums.bucket)
        microbatch += Traffic(buckets + 2 * (ranks - 1), round(FP32 * (values + codec_values)))
    if ranks > 1 and zero in (1, 2):
        step += Traffic(PARAMETER_GROUPS, round(size * values * others))
    elif ranks > 1 and zero == 3:
        held = weight_bytes(model, stage, size, on_gpu=on_gpu).parameters * share.weights / size
        calls = min(math.ceil(held / PREFETCH_SIZE), len(stage.layers) * len(block_matrices(model)) + 2)
        gather = Traffic(calls, round(size * held * others))
        if sums.keeps_weights:
            step += gather
        else:  # DeepSpeed keeps the weights for the backward pass if it follows soon enough
            microbatch += gather if 2 * held <= MAX_GATHERED else gather + gather
    if codec_values:
        step += Traffic(1, FP32 * codec_values)
    activations = activation_traffic(model, stage, local, work, size, recomputed_blocks)
    return RankTraffic(sums, activations, microbatch, step, _hash(model, stage, local, zero))


def activation_traffic(
    model: ModelConfig, stage: StageSpec, local: LocalConfig, work: Microbatches, size: int, recomputed_blocks: int
) -> Traffic:
    """Return what the passes of a microbatch wait for, if their values have `size` bytes."""
    tokens = local.rank_tokens(work.sequences, work.tokens)
    passes = 2 + recomputed_blocks / max(1, len(stage.layers))
    return (
        _tensor_parallel(model, stage, local, tokens, size, recomputed_blocks)
        + _expert_parallel(model, stage, local, tokens * size, passes)
        + _context_parallel(model, stage, local, tokens * size, passes)
    )


def _expert_parallel(
    model: ModelConfig, stage: StageSpec, local: LocalConfig, channel_bytes: int, passes: float
) -> Traffic:
    """Return a microbatch's traffic between expert parallel ranks, assuming that routers choose uniformly.

    In each pass, a token travels to every rank that has one of its experts, and back.
    """
    ranks = local.expert_parallel
    if ranks == 1:
        return Traffic()
    exchanges = 2 * passes * sum(layer_experts(model, layer) > 0 for layer in stage.layers)
    # The expected number of other ranks that hold at least one of a token's chosen experts.
    destinations = (ranks - 1) * (1 - (1 - 1 / local.slices) ** chosen_experts(model))
    return Traffic(round(exchanges), round(exchanges * destinations * channel_bytes * model.hidden_size))


def _context_parallel(
    model: ModelConfig, stage: StageSpec, local: LocalConfig, channel_bytes: int, passes: float
) -> Traffic:
    """Return a microbatch's traffic between context parallel ranks.

    In each pass, one all-to-all brings a rank its heads of all tokens, and another returns attention's output.
    """
    ranks = local.context_parallel
    if ranks == 1:
        return Traffic()
    share = table_share(local)
    heads = 2 * model.num_heads * share + 2 * max(model.num_kv_heads * share, ranks)  # queries, output, keys, values
    layers = passes * len(stage.layers)
    return Traffic(round(2 * layers), round(layers * heads * model.head_size * channel_bytes * (ranks - 1) / ranks))


def _tensor_parallel(
    model: ModelConfig, stage: StageSpec, local: LocalConfig, tokens: int, size: int, recomputed_blocks: int
) -> Traffic:
    """Return a microbatch's traffic between tensor parallel ranks.

    A block has two all-reduces in each pass. A recomputation ends before its second one.
    """
    ranks = local.tensor_parallel
    if ranks == 1:
        return Traffic()
    gather_bytes = tokens * model.hidden_size * size * (ranks - 1) / ranks
    if not local.sequence_parallel:
        all_reduces = 4 * len(stage.layers) + recomputed_blocks + stage.embedding + stage.head
        return Traffic(all_reduces, round(2 * all_reduces * gather_bytes))
    # Each all-reduce is a reduce-scatter and an all-gather. The stage's output and its input's gradient are gathered.
    halves = 8 * len(stage.layers) + 3 * recomputed_blocks + 2 + stage.head
    return Traffic(halves + stage.embedding, round((halves + 2 * stage.embedding) * gather_bytes))


def _update(
    model: ModelConfig, stage: StageSpec, optimizer: OptimizerConfig, local: LocalConfig, zero: int, exports: bool
) -> Traffic:
    """Return the traffic that puts the gradient into the common order, and brings the average to the updating ranks.

    This follows `sharding.engine.divided_update`. The gradient's slices are first joined, unless they can stay on their
    ranks. Parameters that Muon or a custom optimizer needs whole go to their owners. At last, gradients and the owners'
    results go to the ranks with the master weights, or to all ranks if ZeRO does not divide those.
    """
    trained = trained_parameters(model, stage)
    inner = traits(optimizer)
    whole = 0
    """The values of the parameters that one rank updates as a whole."""
    if inner.is_custom:
        whole = trained
    elif inner.orthogonalizes:
        whole = trained - table_parameters(model, stage)
    is_replicated = zero == 0 and local.copies > 1
    stays_sliced = local.slices > 1 and not (exports or is_replicated)
    total = Traffic() if local.slices == 1 or stays_sliced else _moved(model, stage, local, trained, local.slices)
    if stays_sliced:  # the gradients of the norms go to all tensor parallel ranks, in the calls below
        norms = 2 * len(stage.layers) * model.hidden_size
        total += Traffic(0, FP32 * norms * (local.tensor_parallel - 1) // local.copies)
    to_owner = _all_to_all(model, stage, whole, whole / local.world_size)  # at worst, a rank owns none of its part
    total += to_owner + to_owner if inner.is_custom and (zero or local.slices > 1) else to_owner
    if is_replicated:  # every rank gets everything
        bucket = update_bucket(trained, largest_parameter(model, stage))
        return total + Traffic(math.ceil(trained / bucket) + local.world_size - 1, FP32 * trained)
    ways = (local.copies if zero == 3 else 1) * (1 if stays_sliced else local.slices)
    return total + to_owner + _moved(model, stage, local, trained - whole, ways)


def _hash(model: ModelConfig, stage: StageSpec, local: LocalConfig, zero: int) -> Traffic:
    """Return the traffic that puts the master weights together for the hash of a commit."""
    if zero == 0 and local.slices == 1:
        return Traffic()
    digests = Traffic(1)
    ways = local.world_size if zero == 3 else local.slices
    return digests + _moved(model, stage, local, trained_parameters(model, stage), ways)


def _moved(model: ModelConfig, stage: StageSpec, local: LocalConfig, values: int, ways: int) -> Traffic:
    """Return the all-to-all calls that divide each parameter among `ways` ranks, or put it together again."""
    return _all_to_all(model, stage, values, values / local.world_size * (ways - 1) / ways)


def _all_to_all(model: ModelConfig, stage: StageSpec, values: int, sent: float) -> Traffic:
    """Return the calls in which a rank sends and receives `sent` values of parameters that have `values` together."""
    if not values:
        return Traffic()
    bucket = update_bucket(values, largest_parameter(model, stage))  # of what a rank sends and receives
    return Traffic(max(1, math.ceil(2 * sent / bucket)), round(FP32 * sent))
