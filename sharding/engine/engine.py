"""One shard of a stage: a DeepSpeed engine holds and updates the state, an `Accumulator` sums the gradients.

The engine owns parameters, optimizer state, their partitioning (ZeRO, Rajbhandari et al. 2020) and offload. Its
gradient accumulation is not used: it assumes that each forward is followed by its backward, while a pipeline has
several microbatches in flight; gradients would be wrong, in part without an error. Instead:

1. Forward passes call the stage's module, and `torch.autograd.grad` gives the gradients to the accumulator.
2. At a commit, `WeightUpdate` applies the average to the engine's master weights and optimizer state.

A single rank without offload needs none of that, and has `MasterWeights` instead.
With local steps, `inner_step` does that with the replica's own gradient, and a commit is `apply_round`.
Steps that calibrate are the work of `CalibrationStep`, and checks of other replicas that of `StageChecks`.
`StagePairs` has what preference tuning adds.

Legend: B batch, T tokens, D hidden size.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.accelerators import accelerator
from sharding.codecs.base import Array, Arrays
from sharding.codecs.learning_steps import collects_sums
from sharding.codecs.shared_memory import share_memory
from sharding.config import DENSE, CodecConfig
from sharding.engine.accumulator import Accumulator, flat_part, sum_of_squares
from sharding.engine.averaged_weights import AveragedWeights, names_in_checkpoints, saved_name
from sharding.engine.broadcast import from_first_rank
from sharding.engine.calibration_step import CalibrationStep
from sharding.engine.card_room import CardRoom, choose_and_explain_sums
from sharding.engine.card_trial import averaging_device
from sharding.engine.checks import StageChecks
from sharding.engine.common_state import CommonState
from sharding.engine.compilation import Compilation
from sharding.engine.custom_updates import inner_updates, outer_updates
from sharding.engine.device_choice import choose_device, prepare_device
from sharding.engine.divided_update import DividedUpdate
from sharding.engine.evaluation_weights import EvaluationWeights
from sharding.engine.exported_part import ExportedPart
from sharding.engine.host_copies import copy_values, host_tensor, moved, to_host
from sharding.engine.interface import Engine
from sharding.engine.named_state import EMA, Holding, NamedState, OwnedTensor, SliceAddress, StateSlice, initial_state
from sharding.engine.own_state import OwnState
from sharding.engine.parameter_hash import ParameterHash
from sharding.engine.passes import Microbatch, StageInput, StagePasses, StepWork
from sharding.engine.process_group import connect_groups, import_deepspeed, join_group, keep_compiler_off
from sharding.engine.rank_waits import wait_for_ranks
from sharding.engine.single_rank import MasterWeights, needs_deepspeed
from sharding.engine.slice_sums import SlicedGradient
from sharding.engine.stage_codecs import Messages, StageCodecs
from sharding.engine.stage_pairs import StagePairs
from sharding.engine.weight_update import WeightUpdate, groups_by_name
from sharding.limits import allowed_cores
from sharding.measurement.device import peak_flops, peak_memory
from sharding.measurement.stopwatch import Activity, Stopwatch
from sharding.model.attention_probe import AttentionProbe
from sharding.model.custom_loss import CustomLoss
from sharding.model.dropout import AdapterDropout
from sharding.model.initial_values import InitialValues, zero_values
from sharding.model.interface import StageModule
from sharding.model.kernel_cache import add_kernels
from sharding.model.kernel_trials import KernelShapes
from sharding.model.loading import frozen_layers
from sharding.model.named_sums import PassSums
from sharding.model.not_finite import NotFiniteTracer
from sharding.model.preference import PreferenceLoss
from sharding.model.stage import build_stage
from sharding.optimizers.builder import build_matrix_updates, build_optimizer
from sharding.optimizers.ema import share_of_new_weights
from sharding.optimizers.groups import set_learning_rate
from sharding.optimizers.stacked_muon import orthogonalized_in_bf16
from sharding.parallel.context import TokenShare
from sharding.parallel.local_ranks import (
    LocalRanks,
    ModelParallelUnit,
    calm_gloo_threads,
    form_groups,
    shares_by_speed,
)
from sharding.parallel.slices import parameter_slices
from sharding.parallel.weight_gradients import WeightGradients
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.gradient_sums import GradientSums
from sharding.plan.holders import holds_lean
from sharding.plan.memory import MemoryEstimate
from sharding.plan.named_sums import NO_SUMS, LoadSigns, NamedSums
from sharding.plan.optimizer_traits import traits
from sharding.plan.pairs import PairPlan, PassId
from sharding.plan.partition import StageSpec, stage_parameters, trained_parameters
from sharding.plan.rounds import stage_clip_factor
from sharding.plan.steering import Steering
from sharding.plan.tensor_split import proportional_ranges
from sharding.sections import Alias, Sections, accepts_aliases
from sharding.train_config import ScheduleName, TrainConfig
from sharding.zero.deepspeed_config import deepspeed_config
from sharding.zero.disk_memory import keep_on_disk
from sharding.zero.heap import trim_heap
from sharding.zero.kept_weights import allow_own_experts, drop_leaf_hooks, gather_groups, keep_gathered
from sharding.zero.offloaded_start import partition_on_host
from sharding.zero.spare_buffers import free_spare_buffers

Key = tuple[int, int]
"""(step, index) of a microbatch."""
OFFLOAD_THREADS = 4
"""The threads that update offloaded weights while a GPU waits, unless `local.threads` are more. This many saturate the
memory bandwidth."""


@accepts_aliases(
    "model stage optimizer seed total_steps local rank rendezvous codec codec_steps averaging num_microbatches"
)
@dataclass(frozen=True, kw_only=True)
class EngineSpec(Sections):
    """The settings of one shard."""

    stage: StageSpec
    train: TrainConfig = field(default_factory=lambda: TrainConfig(num_microbatches=1))
    rank: int = 0
    """Local rank, 0 to local.world_size - 1; see `sharding.parallel.local_ranks`."""
    rendezvous: str = ""
    """Path of the file store through which the ranks form their process group; unused with one rank."""
    codec: CodecConfig = DENSE
    """How tensors travel to and from other stages."""
    codec_steps: CodecSteps = field(default_factory=CodecSteps)
    """The steps that calibrate or check the codec. Those that calibrate come on top of `total_steps`."""
    first_step: int = 0
    first_sample: int = 0
    """Where a resumed run begins. A preference-tuning run knows from them which pairs a microbatch has."""
    rarely_steps: bool = False
    """Whether the engine mostly applies the averages of others, and may never take a step of its own."""
    shares_state: bool = False
    """With local steps: whether other processes can read the common weights, so that no file has to be written."""
    in_flight: int = 1
    """The microbatches that it may have between their forward and their backward pass, for estimates of memory."""
    needed_memory: MemoryEstimate | None = None
    """The least that the shard needs with all duties of its participant; None if it has none but to compute."""
    memory_share: float = 1.0
    """The participant's share of the memory that it computes in, if others use that, too. With 0 it has no room."""
    reserved_bytes: int = 0
    """The room on its GPU that activations have to leave for direct links."""
    spans_nodes: bool = False
    """Whether NCCL also connects it to other nodes, so that the user's settings for their network apply."""
    taken_kernels: tuple[str, ...] = ()
    """Files with what other participants have compiled; see `sharding.model.kernel_cache`."""

    seed = Alias[int]("train.seed")
    total_steps = Alias[int]("train.steps")
    num_microbatches = Alias[int]("train.num_microbatches")


@dataclass(frozen=True)
class LossResult:
    """The result of a training microbatch on the last stage."""

    loss: float
    """Mean over the tokens, in nats."""
    gradient: Arrays | None
    """Gradient of the stage's input, encoded; None where the input is token ids."""


class StageEngine(Engine):
    """The torch side of one shard: computes passes, sums their gradients, and applies updates through DeepSpeed.

    A `ShardProcess` makes one for its device. A step has these calls:

    1. For each microbatch, `forward` and later `backward`, or `loss` on the last stage. Microbatches may interleave,
       and a repeated key adds no gradient.
    2. `export_gradient`, for the average among the replicas, or `keep_gradient` if there are no others.
    3. `apply` with the decided average, or `discard` to forget the step.

    With local steps, `inner_step`, `export_round` and `apply_round` take the place of the last two. Replicas that apply
    the same average to the same state get the same bits, on any device; see this package's docstring.

    Context parallel ranks get the same ids, labels and columns, and return the same loss; see `StagePasses`.

    With several ranks, all of them must make the same calls in the same order, or they wait for each other for ever.
    `backward` raises KeyError without its `forward`, and `load_named_state` ValueError for a state that does not fit.
    """

    tests_inputs = True
    sums: GradientSums
    """Whether ranks with the same slices exchange gradients once a step, or in buckets."""
    slower_way: str
    """What a lack of memory costs this shard, as the end of a sentence about its participant; mostly empty."""

    def __init__(self, spec: EngineSpec) -> None:
        self.spec = spec
        self.steering = Steering.of(spec, spec.codec_steps)
        """The settings of each step. Whoever drives the engine replaces it when the run is steered."""
        self._local = spec.local.for_device()
        # Only the built-in blocks have `Kernels`. Others are compiled as a whole on demand, and share loss and update.
        has_kernels = not (spec.model.generic or spec.model.block)
        self._compiles_blocks = self._local.compile is True and not has_kernels
        deepspeed = self._connect_ranks()

        self._is_dormant = (
            spec.rarely_steps and self.device == "cpu" and holds_lean(spec, self.computes_on.compute_type)
        )
        if self._is_dormant:  # it only applies the averages of others, so it needs neither ZeRO nor offload
            self._local = replace(self._local, zero_stage=0, offload="none")
        initial_values = InitialValues(spec.model, spec.seed)
        stage = self._build_slice(initial_values)
        self._set_up_updates(stage, deepspeed)
        self._load_master_weights(initial_values)

        # The build has left gigabytes in torch's cache, in pieces that fit few later tensors. NCCL cannot use them.
        accelerator(self.device).release_cache()
        zero_group = getattr(self._optimizer, "dp_process_group", None)
        exchanging = (self._ranks.context.processes, self._ranks.expert.processes)
        connect_groups((*self._ranks.process_groups, zero_group), exchanging, self.device)
        # From here on, the memory that the GPU reports as free is there for gradients and activations.
        self._set_up_gradient_sums(stage)
        self._set_up_passes(stage)
        self._set_up_averages()

        self.checks: StageChecks = StageChecks(
            self._passes, spec.codec_steps, self._work, self._parameters, self._named, self._common
        )
        hashed = self._named if self._common is None else self._common
        self._hash = ParameterHash(hashed, self._parameters, self._frozen_hash, self._trained_count, self.device)
        self.own_state: OwnState | None = None
        """Saves and loads this rank's part of the state, if there are several ranks."""
        if self._local.world_size > 1:
            self.own_state = self._new_own_state()
            calm_gloo_threads()  # all process groups are formed by now
        compiles_kernels = self._local.compile and (has_kernels or self.device == "cuda")
        self.compilation = self._compile(stage) if compiles_kernels else None
        """Chooses between eager and compiled kernels, if this shard compiles them."""
        trim_heap(self._trained_count)

    # Construction

    def _connect_ranks(self) -> Any:
        """Choose the device, and form the local process groups. Return DeepSpeed, or None if it is not needed."""
        spec = self.spec
        local = self._local
        self.device = choose_device(local.device)
        self._exact_device = self.device if accelerator(self.device).updates_exactly else "cpu"
        """The device that computes what must have the same bits on all replicas."""
        self.stopwatch = Stopwatch(mark=accelerator(self.device).mark)
        """Counts encoding, the forward pass before a loss and updates; callers count what else they do."""
        torch.set_num_threads(local.threads)
        if not self._compiles_blocks:
            keep_compiler_off()
        deepspeed = import_deepspeed(self.device, compiles=self._compiles_blocks) if needs_deepspeed(local) else None
        join_group(spec.rank, local.world_size, spec.rendezvous, self.device, spans_nodes=spec.spans_nodes)
        self.computes_on = prepare_device(self.device, local, spec.model.dtype, spec.model)
        """The device's name, and the type that it computes with."""
        self._ranks = form_groups(spec.rank, replace(local, tensor_shares=list(self._tensor_weights())))
        return deepspeed

    @property
    def _starts_on_host(self) -> bool:
        """Whether ZeRO 3 offloads the parameters, so that the stage must never be on the GPU as a whole."""
        return self._local.zero_stage == 3 and self._local.offload != "none" and self.device != "cpu"

    def _build_slice(self, initial_values: InitialValues) -> StageModule:
        """Build this rank's slice of the stage, and note which of its parameters are trained."""
        spec = self.spec
        local = self._local
        ranks = self._ranks
        compute_type = self.computes_on.compute_type
        computed_model = replace(spec.model, dtype=compute_type)
        # Master weights of another type are loaded later, and fill the module. Only frozen weights are needed before.
        first_values = initial_values if compute_type == spec.model.dtype or spec.model.lora_rank else zero_values
        stage = build_stage(
            computed_model,
            spec.stage,
            spec.seed,
            self.device,
            ranks.tensor,
            first_values,
            offloaded=self._starts_on_host,
            expert_ranks=ranks.expert,
            context_ranks=ranks.context,
        )
        self.frozen_layers = frozen_layers(stage)
        """The layers whose weights are no parameters. Generation shares these weights."""
        wait_for_ranks(stage_parameters(spec.model, spec.stage))
        self._frozen_hash = initial_values.frozen_hash(ranks.slices, self.device)
        stage.activation_checkpointing = local.recomputes
        if stage.head is not None:
            stage.head.z_loss = spec.train.z_loss
        if self.computes_on.has_fp8_products:
            stage.use_fp8()
        if local.compile is True:
            add_kernels(spec.taken_kernels)
        if self._compiles_blocks:
            stage.compile_blocks()
        slices = parameter_slices(stage, splits_tokens=ranks.tensor.splits_tokens)
        self._shapes = {name: slice_.shape for name, slice_ in slices.items()}
        self._shapes |= {name: layer.weight_slice.shape for name, layer in self.frozen_layers.items()}
        self._parameters: dict[str, Any] = {
            name: param for name, param in stage.named_parameters() if param.requires_grad
        }
        """The parameters that are trained. Frozen ones have no gradient, no optimizer state and no place in the
        state."""
        self._slices = {name: slices[name] for name in self._parameters}
        self._trained_count = trained_parameters(spec.model, spec.stage)
        self._trained_shapes = {name: slice_.shape for name, slice_ in self._slices.items()}
        return stage

    def _start_zero(self, stage: StageModule, optimizer: torch.optim.Optimizer, deepspeed: Any) -> Any:
        """Give the parameters and the optimizer to DeepSpeed, and return the optimizer that partitions their state."""
        config = deepspeed_config(self._local, self.computes_on.compute_type)
        is_sliced = self._ranks.slices.size > 1
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            mpu = ModelParallelUnit(self._ranks) if is_sliced else None
            if self._starts_on_host:
                partition_on_host(deepspeed, stage, config, mpu, self.device)
            # No pass calls DeepSpeed's engine, but it removes ZeRO's hooks when it is collected.
            self._engine, zero_optimizer, _, _ = deepspeed.initialize(
                model=stage, optimizer=optimizer, config=config, dist_init_required=False, mpu=mpu
            )
        if self._local.zero_stage == 3:
            gather_groups(deepspeed, stage)
            drop_leaf_hooks(zero_optimizer)
            if is_sliced and self.spec.model.generic:
                allow_own_experts(deepspeed)
        return zero_optimizer

    def _set_up_updates(self, stage: StageModule, deepspeed: Any) -> None:
        """Make the optimizer, and what updates and names its state."""
        spec = self.spec
        local = self._local
        ranks = self._ranks
        compute_type = self.computes_on.compute_type
        optimizer = build_optimizer(self._parameters.items(), spec.optimizer, spec.model)
        groups = groups_by_name(self._parameters, optimizer)
        self._optimizer: Any
        if deepspeed is None:
            self._optimizer = MasterWeights(stage, optimizer, self.device, compute_type)
        else:
            self._optimizer = self._start_zero(stage, optimizer, deepspeed)
        disk = keep_on_disk(self._optimizer, Path(local.offload_dir)) if local.offload == "disk" else None
        free_spare_buffers(self._optimizer, ranks.copies.rank, offloads=local.offload != "none")
        spare_cores = 1 if self.device == "cpu" else min(OFFLOAD_THREADS, allowed_cores() // local.world_size)
        threads = max(local.threads, spare_cores)
        forget_casts = stage.fp8.forget_weights if stage.fp8 else lambda: None

        def release() -> None:
            forget_casts()
            if disk:
                disk.release()

        self._updater = WeightUpdate(self._parameters, groups, self._optimizer, self._slices, ranks, threads, release)
        self._codecs = StageCodecs(spec.codec, spec.model, spec.stage, compute_type, self.device, spec.averaging)
        shapes = self._trained_shapes
        self._matrices = build_matrix_updates(shapes, spec.optimizer, ranks, self._exact_device)
        # Replicas differ between averages anyway. A run that has to equal its reference computes in fp32.
        if spec.averaging.has_local_steps and compute_type == "bf16" and self._exact_device != "cpu":
            self._matrices.orthogonalized = orthogonalized_in_bf16
        self._custom = inner_updates(spec, shapes, ranks, self.device)
        self._named = NamedState(
            self._parameters,
            self._optimizer,
            spec.optimizer,
            self._slices,
            local.world_size,
            self._matrices,
            is_dormant=self._is_dormant,
            custom=self._custom,
            has_ema=bool(spec.optimizer.ema) and not spec.averaging.has_local_steps,
            on_write=forget_casts,
        )

    def _load_master_weights(self, initial_values: InitialValues) -> None:
        """Replace master weights that were copied from a module of another type, and begin their average."""
        spec = self.spec
        if self.computes_on.compute_type != spec.model.dtype:
            self._named.load_parameters(initial_values)
            wait_for_ranks(stage_parameters(spec.model, spec.stage))
        if self._named.has_ema:
            self._named.move_ema(1.0)

    def _set_up_gradient_sums(self, stage: StageModule) -> None:
        """Set up the sums of the gradients, in the way that the remaining memory allows."""
        spec = self.spec
        local = self._local
        ranks = self._ranks
        compute_type = self.computes_on.compute_type
        self.sums, self.slower_way = choose_and_explain_sums(
            self._as_computed(), spec.stage, self.device, spec.in_flight, spec.needed_memory, spec.memory_share
        )
        if self.sums.keeps_weights:
            keep_gathered(stage)
        self._accumulator = Accumulator(self._slices | self._codecs.slices, ranks, self.device, self.sums)
        self._divided: DividedUpdate | None = None
        if ranks.world_size > 1:
            parts = self._accumulator.parts
            self._divided = DividedUpdate(
                self._trained_shapes,
                parts,
                self._named,
                self._updater,
                self._matrices,
                self._custom,
                ranks,
                self.device,
                is_partitioned=local.zero_stage_with(compute_type) > 0,
            )
        adds_products = compute_type == "fp32" or accelerator(self.device).widens_products()
        in_place = self._accumulator.add_product if adds_products and self.sums.is_whole else None
        # Factors that wait leave the cache and take memory, so they wait only if the schedule has a use for that.
        at_once = local.recomputes or spec.train.schedule != ScheduleName.ZERO_BUBBLE
        self._weights = WeightGradients(
            stage,
            self._accumulator.add,
            at_once=at_once,
            compiled=self._compiles_blocks,
            add_product=in_place,
            add_stacked=self._accumulator.add_stacked,
        )
        self._others = {name: param for name, param in self._parameters.items() if name not in self._weights}
        """Parameters whose gradients torch computes in the backward pass."""

    def _set_up_passes(self, stage: StageModule) -> None:
        """Set up the forward and backward passes, also those that calibrate a codec or score pairs."""
        spec = self.spec
        local = self._local
        ranks = self._ranks
        plan = PairPlan(spec.train, spec.codec_steps, spec.first_step, spec.first_sample)
        preference = PreferenceLoss(plan) if spec.train.has_pairs and spec.stage.head else None
        rate = spec.model.lora_dropout
        dropout = AdapterDropout(stage, rate, spec.seed, self.device) if rate else None
        rows = proportional_ranges(spec.train.microbatch_size, (1.0,) * local.row_ranks)[local.place_of(spec.rank).rows]
        self._work = StepWork()
        self._fp8_bytes = 0
        """The room that the weights in FP8 take between two updates."""
        if stage.fp8 is not None and self.device != "cpu" and local.zero_stage < 3:
            self._fp8_bytes = stage.fp8.keep_weights_if_room(self._card_room().spare_bytes())
        adapts_checkpointing = local.activation_checkpointing == "auto" and accelerator(self.device).has_streams
        self._passes = StagePasses(
            stage,
            spec.stage,
            self._codecs,
            self._weights,
            self.device,
            self.stopwatch,
            dropout,
            preference,
            rows.start,
            local.world_size,
            self._card_room() if adapts_checkpointing else None,
            new_sums=self._new_sums,
            train=spec.train,
            custom_loss=CustomLoss(spec.train) if spec.train.loss and spec.stage.head else None,
            context_ranks=ranks.context,
        )
        self._balance = stage.balance
        self._finished_sums: PassSums | None = None
        """Those of the microbatch whose backward pass has run last."""
        self.guard = self._passes.guard
        """Tests the inputs and results of passes, while its caller turns it on."""
        tracer = NotFiniteTracer(stage, self._passes.first_row, has_custom_loss=bool(spec.train.loss))
        self.guard.tracing = tracer.during_pass
        self.probe = AttentionProbe(spec.train.attention_logit_every, compiled=self._compiles_blocks)
        """Has the largest attention logit of this rank's heads and rows, after a pass that was measured."""
        self.calibration: CalibrationStep = CalibrationStep(self._passes, ranks)
        self.pairs: StagePairs = StagePairs(self._passes, preference, plan, self._work, ranks)

    def _set_up_averages(self) -> None:
        """Choose the device that prepares what replicas exchange, and make the common state of local steps."""
        spec = self.spec
        local_steps = spec.averaging.has_local_steps
        averages = local_steps or spec.averaging.bits < 16 or self._codecs.slices
        self._averages_on = averaging_device(self.device) if averages else "cpu"
        """The device that rounds, and on which the codecs learn."""
        self._has_weights_on_card = self._averages_on != "cpu" and self._local.offload == "none"
        self._exported: ExportedPart | None = None
        self._common: CommonState | None = None
        if local_steps:
            self._common = CommonState(
                self._named,
                self._trained_shapes,
                self._accumulator.parts,
                self.device,
                shares=spec.shares_state,
                custom=outer_updates(spec, self._trained_shapes, self._ranks, self.device),
                on_card=self._has_weights_on_card,
                has_ema=bool(spec.optimizer.ema),
            )
        self.shared_state = self._common.shared if self._common else None
        """Has the weights and the outer momentum of `named_state`, if other processes can read them."""
        self._kept: Tensor | SlicedGradient | None = None
        """The gradient that `keep_gradient` has left on the device for `apply`."""

    def _new_own_state(self) -> OwnState:
        with_modes = self._custom if isinstance(self.evaluation, EvaluationWeights) else None
        renamed = names_in_checkpoints(self._parameters) if self.spec.optimizer.ema else {}
        return OwnState(
            self._named,
            self._common,
            self._codecs,
            self.pairs,
            self._updater,
            with_modes,
            renamed,
            self._ranks,
            self.device,
        )

    def _compile(self, stage: StageModule) -> Compilation | None:
        spec = self.spec
        if spec.local.compile == "auto" and self.device != "cuda":
            return None
        computed = replace(spec.model, dtype=self.computes_on.compute_type)
        tokens = spec.local.rank_tokens(spec.train.microbatch_size, spec.train.seq_len)
        shapes = KernelShapes.of(computed, spec.stage, self._ranks.tensor, tokens, spec.train.z_loss, self.device)
        shapes = replace(shapes, has_fp8_products=self.computes_on.has_fp8_products)
        fuse_update = self._updater.fuse if self.device == "cuda" else None
        compilation = Compilation(shapes, stage.use_kernels, fuse_update, spec.taken_kernels)
        if spec.local.compile == "auto":
            room = self._card_room()
            ranks = spec.local.world_size  # each has a compiler of its own
            compilation.compile_beside(ranks * room.host_bytes, room.spare_bytes(), ranks)
        else:
            compilation.compile_now()
        return compilation

    def _new_sums(self, step: int, labels_BT: Array | None, rows: int, tokens: TokenShare | None) -> PassSums:
        train = self.steering.at(step).train
        if self._ranks.tokens.size == 1:
            return PassSums(labels_BT, train.num_microbatches)
        sum_over_ranks = partial(dist.all_reduce, group=self._ranks.tokens.processes)
        share = rows / train.microbatch_size
        if tokens is None:
            return PassSums(labels_BT, train.num_microbatches, share, sum_over_ranks)
        own = slice(tokens.own.start, tokens.own.stop)
        return PassSums(labels_BT, train.num_microbatches, share * tokens.fraction, sum_over_ranks, own)

    def _between_passes(self) -> None:
        if self.compilation is not None:
            self.compilation.advance()

    def _card_room(self) -> CardRoom:
        spec = self.spec
        work = self._work
        run = self._as_computed()
        reserved = self.sums.nbytes + spec.reserved_bytes + self._fp8_bytes
        return CardRoom(run, spec.stage, self.device, lambda: work.room_taken, spec.in_flight, reserved)

    def _as_computed(self) -> EngineSpec:
        """Return the settings with the type and the tensor parallel shares that the devices have got."""
        shares = list(self._ranks.tensor.weights)
        local = replace(self.spec.local, dtype=self.computes_on.compute_type, tensor_shares=shares)
        return replace(self.spec, local=local)

    def _tensor_weights(self) -> tuple[float, ...]:
        """Return the share of each tensor parallel rank: as configured, or by the measured speed of dissimilar GPUs."""
        local = self.spec.local
        if local.tensor_parallel == 1 or local.tensor_shares or self.device == "cpu":
            return local.tensor_weights
        speeds = torch.zeros(local.world_size, device=self.device)
        speeds[self.spec.rank] = peak_flops(self.device, torch.bfloat16)
        dist.all_reduce(speeds)
        return shares_by_speed(speeds.tolist(), local.tensor_parallel)

    # One microbatch

    def forward(self, key: Key, x: Array | Arrays, keep: bool, labels_BT: Array | None = None) -> Arrays:
        """Return the stage's output [B, T, D], encoded. With `keep`, its activations are kept for `backward`.

        The codec `transform` needs the labels at all stages.
        """
        self._between_passes()
        coding = self.spec.codec_steps.coding(key[0], -1 if keep else key[1])
        keep = keep and not self.spec.codec_steps.scores(key[0])
        stage_input = self._passes.receive(x, labels_BT, coding, PassId(*key, trains=keep))
        if keep:
            stage_input = self._probed(stage_input, key)
        # Beyond `kept_microbatches`, no autograd graph is kept, and `backward` runs the forward pass again.
        has_room = self._work.with_graphs < (self.spec.local.kept_microbatches or math.inf)
        if keep and has_room:
            stage_input = self._passes.with_room(stage_input)
        y_BTD = self._passes.output(stage_input, keep=keep and has_room)
        with self.stopwatch.during(Activity.CODEC):
            leaving_BTD = self._passes.leaving(y_BTD, False)
            sent = self._codecs.after.using(coding).forward.encode(leaving_BTD, stage_input.known)
            self._passes.tested(leaving_BTD)  # last, or the device would idle while the host starts the codec
        if keep:
            microbatch = Microbatch(
                stage_input.x,
                y_BTD,
                stage_input.known,
                _on_host(stage_input.message),
                _on_host(sent),
                stage_input.context,
                stage_input.id,
                stage_input.sums,
            )
            self._work.in_flight[key] = self._passes.put_aside(microbatch)
        return sent

    def backward(self, key: Key, gradient: Arrays, *, count: bool = True) -> Arrays | None:
        """Take the gradient of the output and return that of the input (None on stage 0).

        A key's parameter gradients are added once in a step, those of weights by `finish_weight_gradients`; without
        `count`, not at all. Raises KeyError without a `forward` that kept its activations.
        """
        microbatch = self._work.in_flight.pop(key)
        after = self._codecs.after.using(self.spec.codec_steps.coding(key[0]))
        self._passes.bring_back(microbatch)
        with self.stopwatch.during(Activity.CODEC):
            g_BTD = after.decode_gradient(gradient, microbatch.y, microbatch.sent, microbatch.known)
        self._passes.admit(g_BTD, after.backward, is_gradient=True)
        if not microbatch.y.requires_grad:  # there was no room, or an inner step has changed the weights since
            microbatch = self._passes.with_room(microbatch)
            microbatch = replace(microbatch, y=self._passes.output(microbatch, keep=True))
        return self._differentiate(key, microbatch, g_BTD, gradient, count=count)

    def loss(
        self,
        key: Key,
        x: Array | Arrays,
        labels_BT: Array,
        weight: float,
        *,
        count: bool = True,
        columns_BTW: Array | None = None,
    ) -> LossResult:
        """Run forward and `backward` of `weight` times the mean loss over this rank's rows, on the last stage."""
        self._between_passes()
        stage_input = self._passes.receive(x, labels_BT, self.spec.codec_steps.coding(key[0]), PassId(*key))
        with self.stopwatch.during(Activity.FORWARD):
            loss = self._passes.loss(self._passes.with_room(self._probed(stage_input, key)), labels_BT, columns_BTW)
        microbatch = Microbatch(stage_input.x, loss, stage_input.known, stage_input.message, sums=stage_input.sums)
        gradient = self._differentiate(key, microbatch, torch.full_like(loss, weight), count=count)
        return LossResult(float(loss.detach()), gradient)

    def evaluate(self, x: Array | Arrays, labels_BT: Array, index: int = 0, columns_BTW: Array | None = None) -> float:
        """Return the mean loss over this rank's rows of validation microbatch `index`, on the last stage."""
        coding = self.spec.codec_steps.coding(0, validation=index)
        stage_input = self._passes.receive(x, labels_BT, coding)
        with torch.no_grad():
            return float(self._passes.loss(stage_input, labels_BT, columns_BTW))

    def sending_from_device(self) -> AbstractContextManager[None]:
        """Meanwhile, passes return the device's tensors in the place of arrays. They always take both."""
        return self._codecs.sending_from_device()

    def _probed(self, given: StageInput, key: Key) -> StageInput:
        """Return the input of a training pass, with the probe if a measurement is due."""
        probe = self.probe.for_pass(key[0])
        return given if probe is None else replace(given, context=replace(given.context, probe=probe))

    def _differentiate(
        self, key: Key, microbatch: Microbatch, g: Tensor, gradient: Arrays = (), *, count: bool = True
    ) -> Arrays | None:
        """Run the backward pass, add the parameters' gradients if `count`, and return the input's gradient, encoded.

        `g` is the gradient of the output, and `gradient` the encoded message in which it came.
        """
        self._finished_sums = microbatch.sums
        # A microbatch that is repeated after a failure still owes its input's gradient, but must not be added twice.
        count &= key not in self._work.counted
        if self.spec.codec_steps.calibrates(key[0]):
            returned = self.calibration.backward(microbatch, g, gradient, count=count)
            self._work.counted.add(key)
            return returned
        inputs = [microbatch.x] if microbatch.x.requires_grad else []
        wanted = inputs + (list(self._others.values()) if count else [])
        if not wanted:
            return None
        with self._weights.recording(key if count else None):
            # The same as passing `g` to `grad`, which would import sympy to compare shapes: 0.4 s in each process.
            gradients = torch.autograd.grad((microbatch.y * g).sum(), wanted, materialize_grads=True)
        sent: Arrays = ()
        if inputs:
            with self.stopwatch.during(Activity.CODEC):
                g_BTD = self._passes.leaving(gradients[0], True)
                sent = self._codecs.before.encode_gradient(g_BTD, microbatch.received, microbatch.known)
                self._passes.tested(g_BTD)
        if count:
            for name, param_gradient in zip(self._others, gradients[len(inputs) :], strict=True):
                if not param_gradient.numel():  # the zeros of an unused parameter, which ZeRO 3 has left empty
                    param_gradient = param_gradient.new_zeros(self._slices[name].sizes)
                self._accumulator.add(name, param_gradient)
            before = Messages(microbatch.received, sent)
            after = Messages(microbatch.sent, gradient)
            if collects_sums(self.spec.averaging, key[0]):
                self._codecs.count(microbatch.known, before, after, self._passes.counted_once(self._accumulator.add))
            self._work.counted.add(key)
        return sent or None

    def take_attention_logit(self) -> float:
        """Return the largest attention logit of this rank in the last pass; 0 if it was not measured."""
        return float(self.probe.take())

    def take_sums(self) -> NamedSums:
        """Return the named sums of this rank's rows, once after each `backward` or `loss`. The caller counts them."""
        sums = self._finished_sums
        self._finished_sums = None
        return NO_SUMS if sums is None else sums.read()

    def finish_weight_gradients(self, key: Key) -> None:
        """Compute and add the weight gradients of a microbatch. A collective call.

        With zero-bubble, that waits until the input's gradient is on its way. `export_gradient` does it for all.
        """
        self._weights.finish(key)

    # One step

    @property
    def counted(self) -> frozenset[Key]:
        """Microbatches whose gradients are exported."""
        return frozenset(self._work.counted)

    def export_gradient(self, out: Array | None = None) -> Array:
        """Return a copy of this rank's part of the flat gradient, fp32; see `Accumulator`. A collective call.

        out: takes the copy.
        """
        self._weights.finish()
        return self._export(self._accumulator.export(), out)

    def _export(self, flat: Tensor, out: Array | None) -> Array:
        if self._averages_on != "cpu" and self._ranks.slices.size == 1:  # otherwise it would keep a copy alive
            self._exported = ExportedPart(flat, is_whole=self._ranks.world_size == 1)
        return to_host(flat, out)

    def take_exported(self) -> ExportedPart | None:
        """Hand over the device's copy of the last export, so that the host need not read those values; else None."""
        exported = self._exported
        self._exported = None
        return exported

    def keep_gradient(self) -> float:
        """Leave the gradient on the device for `apply`. A collective call.

        Returns the sum of the squares of the elements that this rank has. Each element is on one rank.
        """
        self._weights.finish()
        self._kept = self._accumulator.total()
        return sum_of_squares(self._kept)

    @property
    def kept_gradient(self) -> Tensor:
        """This rank's part of the flat gradient of `keep_gradient`, which all ranks must ask for together.

        It is valid until anything else is counted or discarded. Do not write to it.
        """
        assert self._kept is not None
        self._kept = flat_part(self._kept)
        return self._kept

    @property
    def gradient_length(self) -> int:
        """Number of elements of this rank's part of the flat gradient."""
        return self._accumulator.parts.length

    def apply(self, average: Array | Tensor | None, clip_factor: float, step: int) -> None:
        """Update the parameters with this rank's part of the averaged flat gradient, then clear the step.

        None stands for the gradient of `keep_gradient`, after which nothing may have been counted or discarded.
        """
        steps = self.spec.codec_steps
        gradient = self._kept if average is None else share_memory(average)
        assert gradient is not None
        if steps.calibrates(step):
            self.calibration.apply(flat_part(gradient), finish=not steps.calibrates(step + 1))
        if steps.scores(step):
            self.pairs.apply(flat_part(gradient), step)
        if steps.prepares(step):
            self.discard()
            return
        with self.stopwatch.during(Activity.OPTIMIZER):
            self._update(gradient, clip_factor, step)
            if self._codecs.slices:
                self._learn(flat_part(gradient))
        self._clear()

    def _update(self, gradient: Tensor | SlicedGradient, factor: float, step: int) -> None:
        """Let the optimizer take a step with `factor` times a gradient, given this rank's share of it."""
        lr = self.steering.learning_rate(step)
        set_learning_rate(self._optimizer, lr)
        self._updater.begin()
        if self._divided is not None:
            self._divided.step(gradient, factor, lr)
        elif (custom := self._custom) is None:
            self._update_partitioned(flat_part(gradient), factor)
        else:
            parts = self._accumulator.parts
            flat = flat_part(gradient)
            custom.step(self._named.gathered, lambda name: parts.whole(flat, name, self.device) * factor, lr)
            self._named.load_parameters(lambda name, _: custom.updated(name))
        if self._named.has_ema:
            self._named.move_ema(self._ema_share(step))
        self._updater.end()

    def _ema_share(self, step: int, length: int = 1) -> float:
        return share_of_new_weights(self.spec.optimizer.ema, self.spec.codec_steps.updates_before(step), length)

    def _update_partitioned(self, flat: Tensor, factor: float) -> None:
        """Update a single rank's master weights in place, one parameter after the other."""
        for name in self._parameters:
            whole = self._accumulator.parts.whole(flat, name, self.device)
            if self._exact_device != self.device:
                whole = moved(whole, self._exact_device)
            if name in self._matrices:
                self._matrices.take(name, moved(whole, self._exact_device) * factor)
                for matrix, update in self._matrices.compute():
                    self._updater.update(matrix, update)
            else:
                self._named.complete_moments(name, whole, factor)
                self._updater.update(name, whole, factor)

    def _learn(self, average: Tensor) -> None:
        """Give the codecs their sums, which follow the parameters in the flat gradient."""
        for name, sums in self._accumulator.parts.all_gather(average, self._codecs.slices, self.device):
            # A holder hardly ever encodes, so the next round need not wait for its codecs.
            self._codecs.take(name, sums, self._averages_on, in_background=self._named.is_dormant)

    def move_biases(self, signs: LoadSigns, steps: int) -> None:
        """Balance the experts after `apply` or `apply_round`, as the commit has decided. A collective call."""
        assert self._balance is not None
        read = self._named.full_tensor if self._common is None else self._common.weights
        write = self._named.replace_parameter if self._common is None else self._common.replace_weights
        for name, values in self._balance.moved_biases(signs, steps, read):
            write(name, values)

    def discard(self) -> None:
        """Clear kept activations and accumulated gradients. A collective call.

        After an inner step, return to the start weights, and forget the moments: that work is in them, too.
        """
        if self._common is not None and self._work.stepped:
            self._common.restore()
            self._named.forget_moments()
        self._clear()

    def forget_moments(self) -> None:
        """Let the inner optimizer begin anew, as that of a newcomer does. A collective call."""
        self._named.forget_moments()

    def _clear(self) -> None:
        self._work.clear()
        self._weights.clear()
        self._accumulator.clear()
        if self.spec.codec_steps.calibrating:
            self.calibration.clear()
        if self.spec.train.has_pairs:
            self.pairs.clear()
        self._kept = None

    # One round of local steps

    def inner_step(self, step: int) -> float | None:
        """Update this replica's weights with the mean gradient of what it has counted since its last inner step.

        Returns the norm of that gradient before clipping; None if it has counted nothing. A collective call.
        If the norm is not finite, no rank changes anything, and the gradient stays until `discard`.
        """
        spec = self.spec
        new_microbatches = len(self._work.counted) - self._work.stepped
        assert self._common is not None
        if not new_microbatches:
            return None
        self._weights.finish()
        with self.stopwatch.during(Activity.OPTIMIZER):
            self._work.drop_graphs()
            flat = self._accumulator.export()
            # Each microbatch was weighted for a whole step's batch. Rescale to the mean over those of this replica.
            scale = self.steering.at(step).train.num_microbatches / new_microbatches
            norm = self._accumulator.norm(flat) * scale
            if not math.isfinite(norm):
                return norm
            self._named.wake()
            self._named.set_step_count(spec.codec_steps.updates_before(step))
            limit = self.steering.at(step).optimizer.max_grad_norm
            self._update(flat, scale * stage_clip_factor(norm, limit, spec.stage.stages), step)
            self._accumulator.clear(self._parameters)  # the sums of the codecs are those of the whole round
        self._work.stepped += new_microbatches
        return norm

    def drop_activations(self, step: int) -> None:
        """Free what is kept of the microbatches up to this step, whose gradients will not come any more."""
        self._work.in_flight = {key: kept for key, kept in self._work.in_flight.items() if key[0] > step}

    def export_round(self, step: int, length: int, out: Array | None = None) -> Array:
        """Return what takes the place of `export_gradient` in the round of `length` steps that `step` begins.

        That is (start weights - own weights) times this replica's share of the round's microbatches. What is counted
        but in no inner step yet gets one first. More work and another export may follow. A collective call.
        """
        assert self._common is not None
        norm = self.inner_step(step + length - 1)
        self._exported = None
        if not self._work.counted:  # the memory of the gradients stays untouched, so a holder never gets it
            self._exported = ExportedPart(torch.empty(0), is_whole=False)
            zeros: Array = host_tensor(self.gradient_length, out).zero_().numpy()
            return zeros
        sums = self._accumulator.export()
        share = len(self._work.counted) / (self.steering.at(step).train.num_microbatches * length)
        if self._has_weights_on_card and math.isfinite(norm or 0.0):
            self._accumulator.clear(self._parameters)  # the inner step has used these, so their memory is free
            self._common.write_difference(sums, share)
            return self._export(sums, out)
        flat = host_tensor(self.gradient_length, out)
        for here, _ in map(self._accumulator.parts.common, self._codecs.slices):
            copy_values(flat[here], sums[here])
        self._common.write_difference(flat, share)
        if not math.isfinite(norm or 0.0):  # the weights lack counted work, so they must not pass for a part
            flat.fill_(math.nan)
        array: Array = flat.numpy()
        return array

    def apply_round(self, average: Array, step: int, length: int, learn: bool = True) -> None:
        """Take the outer step with this rank's part of the sum of the replicas' exports, then clear the round.

        learn: whether the codecs learn from their sums. A microbatch that was computed twice has met other weights the
            second time, so that the two sides of a boundary may have counted different messages.
        """
        assert self._common is not None
        flat = share_memory(average)
        updates = self.spec.codec_steps.updates_before(step + length)
        with self.stopwatch.during(Activity.OPTIMIZER):
            self._common.end_round(flat, self.steering.at(step).averaging, length, updates)
            self._common.move_ema(self._ema_share(step, length))
            if learn:
                self._learn(flat)
        self._clear()

    # The whole state by tensor name. It is the same on all replicas, so with local steps it has no inner moments,
    # unless `moments` asks for those of this replica.

    def state_inventory(self, *, moments: bool = False) -> tuple[StateSlice, ...]:
        """Return the slices that `named_state` yields, in its order, without values."""
        trained = self._named.inventory() if self._common is None else self._common.inventory(moments=moments)
        return (*trained, *self._codecs.inventory(), *(state_slice for state_slice, _ in self.pairs.export()))

    def named_state(
        self, names: Collection[str] | None = None, *, moments: bool = False
    ) -> Iterator[tuple[StateSlice, Tensor]]:
        """Yield the state's tensors, all or those in `names`, one at a time, fp32 on the CPU. A collective call.

        They may share the engine's memory: do not write to them, and copy them before the next update.
        """
        yield from self._named.export(names) if self._common is None else self._common.export(names, moments=moments)
        yield from (
            entry for entry in (*self._codecs.export(), *self.pairs.export()) if names is None or entry[0].name in names
        )

    def load_named_state(self, tensors: Iterable[tuple[SliceAddress, Tensor]] | None, *, moments: bool = False) -> None:
        """Replace the state by one from any layout, and `discard` the current step. A collective call.

        With several ranks, rank 0 passes the tensors in the order of `state_inventory`, and the others pass None. A
        single rank accepts them in any order.

        Raises ValueError when a tensor is missing, unknown, duplicate or of another shape, and on the other ranks
        when rank 0 could not read the state.
        """
        self.discard()
        if self.spec.local.world_size > 1:
            tensors = from_first_rank(self.state_inventory(moments=moments), tensors, self.device)
        trained = self.pairs.load(self._codecs.load(tensors or ()))
        if self._common is None:
            self._named.load(trained)
        else:
            self._common.load(trained, moments=moments)

    def load_initial_state(self) -> None:
        """Return to the state with which the engine was built. A collective call. Raises PretrainedError."""
        spec = self.spec
        tensors = initial_state(self.state_inventory(), InitialValues(spec.model, spec.seed))
        self.load_named_state(tensors if spec.rank == 0 else None)

    def state_holdings(self) -> Iterator[tuple[StateSlice, Holding]]:
        """Yield each tensor of `named_state` with the way in which the ranks hold it, in a run without local steps."""
        yield from self._named.holdings()
        for whole, values in (*self._codecs.export(), *self.pairs.export()):
            yield whole, OwnedTensor(None, values.detach)

    @property
    def checkpoint_state(self) -> CheckpointState | EvaluationWeights | AveragedWeights:
        """The state as checkpoints have it."""
        return self.evaluation or CheckpointState(self)

    @property
    def resumed_state(self) -> CheckpointState | EvaluationWeights:
        """What takes the tensors of a checkpoint. `saved_name` says what each is called there."""
        evaluation = self.evaluation
        return evaluation if isinstance(evaluation, EvaluationWeights) else CheckpointState(self)

    def saved_name(self, tensor: str, saved: Collection[str]) -> str:
        """Return what a tensor is called in a checkpoint that has these names."""
        return saved_name(tensor, saved)

    @property
    def evaluation(self) -> EvaluationWeights | AveragedWeights | None:
        """The weights to validate, save and serve with, if the optimizer trains with other ones; else None."""
        if self.spec.optimizer.ema:
            average = partial(self._named.full_tensor, kind=EMA) if self._common is None else self._common.ema
            return AveragedWeights(CheckpointState(self), self._parameters, average)
        if self._custom is None or self._common is not None or not traits(self.spec.optimizer).has_modes:
            return None
        return EvaluationWeights(CheckpointState(self), self._named, self._custom)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Compute with the weights of `evaluation` meanwhile. Nothing else may read the state. A collective call."""
        if not self._named.has_ema:
            assert self.evaluation is not None
            with self.checks.using_weights(dict(self.evaluation.full_parameters())):
                yield
            return
        self._swap_with_ema()
        try:
            yield
        finally:
            self._swap_with_ema()
            self._work.drop_graphs()

    def _swap_with_ema(self) -> None:
        self._updater.release_gathered()
        self._named.swap_with_ema()
        self._updater.use_master_weights()

    # Device

    @property
    def ranks(self) -> LocalRanks:
        """This process's rank and groups among the local devices."""
        return self._ranks

    def peak_flops(self) -> float:
        """Measure the FLOP/s that the device reaches at most."""
        return peak_flops(self.device, next(iter(self._parameters.values())).dtype)

    def peak_memory(self) -> int:
        """Return the most bytes that this process had on the device at any time."""
        return peak_memory(self.device)

    # Parameters

    @property
    def parameters_count(self) -> int:
        """Number of parameters of the whole stage, frozen ones included."""
        return sum(map(math.prod, self._shapes.values()))

    @property
    def trained_tensors(self) -> list[Tensor]:
        """This rank's parameters that are trained."""
        return list(self._parameters.values())

    def inventory(self) -> dict[str, tuple[int, ...]]:
        """Return name and full shape of every parameter."""
        return dict(self._shapes)

    def full_parameters(self) -> Iterable[tuple[str, Tensor]]:
        """Yield every trained parameter in fp32 (master weights), one at a time, by name. A collective call.

        With local steps, they are those with which the round began.
        """
        whole = self._named.full_tensor if self._common is None else self._common.weights
        return ((name, whole(name)) for name in sorted(self._parameters))

    def parameter_hash(self) -> str:
        """Return a hash of `full_parameters` and the frozen ones, in any layout. A collective call.

        Another thread may compute microbatches and take inner steps meanwhile.
        """
        return self._hash()

    def parameter_checksum(self) -> str:
        """Return what `parameter_hash` proves against faults only, from the weights where they are."""
        return self._hash.checksum(self._shapes)


class CheckpointState:
    """An engine's state with its inner moments, so that a run with one replica a stage resumes exactly.

    Parts that several replicas write have the moments of each of them, which estimate the same.
    """

    def __init__(self, engine: StageEngine) -> None:
        self.state_inventory = partial(engine.state_inventory, moments=True)
        self.named_state = partial(engine.named_state, moments=True)
        self.load_named_state = partial(engine.load_named_state, moments=True)


def _on_host(message: Arrays) -> Arrays:
    """Return a message to keep. A direct link's is dense, so nothing reads it again, and it would fill the device."""
    return () if isinstance(cast(object, message[0]), Tensor) else message
