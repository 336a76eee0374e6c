"""The last part of an engine's construction: it builds what computes the passes.

`StageEngine` calls these functions once the weights and the optimizer have taken their memory. The memory that is left,
the *room*, decides how gradients are summed and how many activations are kept.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from sharding.accelerators import accelerator
from sharding.codecs.base import Array
from sharding.engine.accumulator import Accumulator
from sharding.engine.card_room import CardRoom, choose_and_explain_sums
from sharding.engine.compilation import Compilation
from sharding.engine.passes import StagePasses, StepWork
from sharding.engine.placement import Placement, has_kernels
from sharding.engine.process_group import connect_groups
from sharding.engine.spec import EngineSpec
from sharding.engine.stage_codecs import StageCodecs
from sharding.engine.stage_updates import StageUpdates
from sharding.measurement.stopwatch import Stopwatch
from sharding.model.custom_loss import CustomLoss
from sharding.model.dropout import AdapterDropout
from sharding.model.interface import StageModule
from sharding.model.kernel_trials import KernelShapes
from sharding.model.named_sums import PassSums
from sharding.model.not_finite import NotFiniteTracer
from sharding.model.preference import PreferenceLoss
from sharding.parallel.context import TokenShare
from sharding.parallel.weight_gradients import WeightGradients
from sharding.plan.gradient_sums import GradientSums
from sharding.plan.tensor_split import proportional_ranges
from sharding.train_config import ScheduleName
from sharding.zero.kept_weights import keep_gathered


def connect_ranks(placement: Placement, updates: StageUpdates) -> None:
    """Connect all process groups now, so that the memory which the GPU then reports as free is there for the passes."""
    ranks = placement.ranks
    # The build has left gigabytes in torch's cache, in pieces that fit few later tensors. NCCL cannot use them.
    accelerator(placement.device).release_cache()
    zero_group = getattr(updates.optimizer, "dp_process_group", None)
    exchanging = (ranks.context.processes, ranks.expert.processes)
    connect_groups((*ranks.process_groups, zero_group), exchanging, placement.device)


def plan_gradient_sums(spec: EngineSpec, placement: Placement, stage: StageModule) -> tuple[GradientSums, str]:
    """Return how the ranks sum gradients, and what a lack of memory costs them. A collective call."""
    sums, slower_way = choose_and_explain_sums(
        placement.as_computed(spec), spec.stage, placement.device, spec.in_flight, spec.needed_memory, spec.memory_share
    )
    if sums.keeps_weights:
        keep_gathered(stage)
    return sums, slower_way


def build_weight_gradients(
    spec: EngineSpec, placement: Placement, stage: StageModule, accumulator: Accumulator, sums: GradientSums
) -> WeightGradients:
    """Return what computes the gradients of the stage's matrices, and adds them to the accumulator."""
    adds_products = placement.compute_type == "fp32" or accelerator(placement.device).widens_products()
    # Deferring a weight's gradient keeps both inputs of its matmul in memory, and they leave the cache meanwhile.
    # So it is deferred only if the schedule has a use for that.
    at_once = placement.local.recomputes or spec.train.schedule != ScheduleName.ZERO_BUBBLE
    return WeightGradients(
        stage,
        accumulator.add,
        at_once=at_once,
        compiled=placement.compiles_blocks,
        add_product=accumulator.add_product if adds_products and sums.is_whole else None,
        add_stacked=accumulator.add_stacked,
    )


def divide_room(
    spec: EngineSpec, placement: Placement, stage: StageModule, sums: GradientSums, work: StepWork
) -> Callable[[], CardRoom]:
    """Reserve GPU memory for the sums and for FP8 weights. Return a factory of the `CardRoom` that has the rest."""
    run = placement.as_computed(spec)

    def room_beside(reserved_bytes: int) -> CardRoom:
        return CardRoom(run, spec.stage, placement.device, lambda: work.room_taken, spec.in_flight, reserved_bytes)

    reserved_bytes = sums.nbytes + spec.reserved_bytes
    if stage.fp8 is not None and placement.device != "cpu" and placement.local.zero_stage < 3:
        reserved_bytes += stage.fp8.keep_weights_if_room(room_beside(reserved_bytes).spare_bytes())
    return partial(room_beside, reserved_bytes)


def build_passes(
    spec: EngineSpec,
    placement: Placement,
    stage: StageModule,
    codecs: StageCodecs,
    weights: WeightGradients,
    *,
    preference: PreferenceLoss | None,
    room: Callable[[], CardRoom],
    new_sums: Callable[[int, Array | None, int, TokenShare | None], PassSums],
) -> StagePasses:
    """Return what runs the forward and backward passes of this rank's rows."""
    local = placement.local
    device = placement.device
    dropout_rate = spec.model.lora_dropout
    dropout = AdapterDropout(stage, dropout_rate, spec.train.seed, device) if dropout_rate else None
    rows = proportional_ranges(spec.train.microbatch_size, (1.0,) * local.row_ranks)[local.place_of(spec.rank).rows]
    adapts_checkpointing = local.activation_checkpointing == "auto" and accelerator(device).has_streams
    passes = StagePasses(
        stage,
        spec.stage,
        codecs,
        weights,
        device,
        Stopwatch(mark=accelerator(device).mark),
        dropout,
        preference,
        rows.start,
        local.world_size,
        room() if adapts_checkpointing else None,
        new_sums=new_sums,
        train=spec.train,
        custom_loss=CustomLoss(spec.train) if spec.train.loss and spec.stage.head else None,
        context_ranks=placement.ranks.context,
    )
    tracer = NotFiniteTracer(stage, passes.first_row, has_custom_loss=bool(spec.train.loss))
    passes.guard.tracing = tracer.during_pass
    return passes


def compile_kernels(
    spec: EngineSpec, placement: Placement, stage: StageModule, updates: StageUpdates, room: Callable[[], CardRoom]
) -> Compilation | None:
    """Compile the kernels now, or beside the first steps. Return None if the shard stays with the eager ones."""
    on_cuda = placement.device == "cuda"
    if not placement.local.compile:
        return None
    if not on_cuda and (spec.local.compile == "auto" or not has_kernels(spec)):
        return None
    model = replace(spec.model, dtype=placement.compute_type)
    tokens = spec.local.rank_tokens(spec.train.microbatch_size, spec.train.seq_len)
    shapes = KernelShapes.of(model, spec.stage, placement.ranks.tensor, tokens, spec.train.z_loss, placement.device)
    shapes = replace(shapes, has_fp8_products=placement.computes_on.has_fp8_products)
    fuse_update = updates.updater.fuse if on_cuda else None
    compilation = Compilation(shapes, stage.use_kernels, fuse_update, spec.taken_kernels)
    if spec.local.compile == "auto":
        gpu_room = room()
        ranks = spec.local.world_size  # each has a compiler of its own
        compilation.compile_beside(ranks * gpu_room.host_bytes, gpu_room.spare_bytes(), ranks)
    else:
        compilation.compile_now()
    return compilation
