"""One shard of a stage. `StageEngine` has the calls of a step in their order: the passes, the export, the update.

DeepSpeed only holds the state. Its gradient accumulation assumes that each forward is followed by its backward, while a
pipeline has several microbatches in flight; gradients would be wrong, in part without an error. Instead:

1. Forward passes call the stage's module, and `torch.autograd.grad` gives the gradients to an `Accumulator`.
2. At a commit, `StageUpdates` applies the average to the master weights and the optimizer's state.

The methods also have branches for these situations:

- With local steps, `inner_step` updates the weights with the replica's own gradient, and a commit is `apply_round`.
  `_common` then has the *start weights*, with which all replicas began the round. Hashes and saved states use those.
- A step that *calibrates* collects statistics for a pretrained model's codec instead of a gradient (`CalibrationStep`).
- In preference tuning, a step that *scores* has only forward passes, for the reference model (`StagePairs`).
  Both kinds of step *prepare* the training, and update no weight.
- A codec that learns has sums of its own, which follow the parameters in the flat gradient (`StageCodecs`).
- With `optimizer.ema`, or an optimizer with an `eval()` mode, validation and checkpoints use `evaluation` weights.

`StageChecks` recomputes the microbatches of other replicas.

The engine is built by `placement.py`, `stage_slice.py`, `stage_updates.py` and `construction.py`, in this order.

Legend: B batch, T tokens, D hidden size.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.codecs.base import Array, Arrays
from sharding.codecs.learning_steps import collects_sums
from sharding.codecs.shared_memory import share_memory
from sharding.engine.accumulator import Accumulator, flat_part, sum_of_squares
from sharding.engine.averaged_weights import AveragedWeights, names_in_checkpoints, saved_name
from sharding.engine.broadcast import from_first_rank
from sharding.engine.calibration_step import CalibrationStep
from sharding.engine.card_room import CardRoom
from sharding.engine.card_trial import averaging_device
from sharding.engine.checks import StageChecks
from sharding.engine.common_state import NEW_COMMON_STATE, CommonState
from sharding.engine.construction import (
    build_passes,
    build_weight_gradients,
    compile_kernels,
    connect_ranks,
    divide_room,
    plan_gradient_sums,
)
from sharding.engine.evaluation_weights import EvaluationWeights
from sharding.engine.exported_part import ExportedPart
from sharding.engine.host_copies import copy_values, host_tensor, to_host
from sharding.engine.interface import Engine
from sharding.engine.named_state import EMA, Holding, OwnedTensor, SliceAddress, StateSlice, initial_state
from sharding.engine.own_state import OwnState
from sharding.engine.parameter_hash import ParameterHash
from sharding.engine.passes import Microbatch, StageInput, StepWork
from sharding.engine.placement import Placement, place_shard
from sharding.engine.slice_sums import SlicedGradient
from sharding.engine.spec import EngineSpec
from sharding.engine.stage_codecs import Messages, StageCodecs
from sharding.engine.stage_pairs import StagePairs
from sharding.engine.stage_slice import build_slice
from sharding.engine.stage_updates import StageUpdates
from sharding.measurement.device import peak_flops, peak_memory
from sharding.measurement.stopwatch import Activity
from sharding.model.attention_probe import AttentionProbe
from sharding.model.initial_values import InitialValues
from sharding.model.interface import StageModule
from sharding.model.named_sums import PassSums
from sharding.model.preference import PreferenceLoss
from sharding.optimizers.custom_updates import outer_updates
from sharding.optimizers.ema import share_of_new_weights
from sharding.parallel.context import TokenShare
from sharding.parallel.local_ranks import (
    LocalRanks,
    calm_gloo_threads,
)
from sharding.plan.gradient_sums import GradientSums
from sharding.plan.named_sums import NO_SUMS, LoadSigns, NamedSums
from sharding.plan.optimizer_traits import traits
from sharding.plan.pairs import PairPlan, PassId
from sharding.plan.partition import trained_parameters
from sharding.plan.rounds import stage_clip_factor
from sharding.plan.steering import Steering
from sharding.zero.heap import trim_heap

Key = tuple[int, int]
"""(step, index) of a microbatch."""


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
    """The end of a warning that says how a lack of memory slows this shard down; usually empty."""

    def __init__(self, spec: EngineSpec) -> None:
        self.spec = spec
        self.steering = Steering.of(spec, spec.codec_steps)
        """The settings of each step. Whoever drives the engine replaces it when the run is steered."""
        placement = place_shard(spec)
        self.device = placement.device
        self.computes_on = placement.computes_on
        """The device's name, and the type that it computes with."""
        self._ranks = placement.ranks

        # The weights and the optimizer's state take their memory first.
        initial_values = InitialValues(spec.model, spec.train.seed)
        stage = build_slice(spec, placement, initial_values)
        self.frozen_layers = stage.frozen_layers
        """The layers whose weights are no parameters. Generation shares these weights."""
        self._parameters = stage.parameters
        self._slices = stage.slices
        self._shapes = stage.shapes
        self._balance = stage.module.balance
        self._updates = StageUpdates(spec, placement, stage)
        self._named = self._updates.named
        self._codecs = StageCodecs(
            spec.codec, spec.model, spec.stage, placement.compute_type, self.device, spec.averaging
        )
        self._updates.load_master_weights(initial_values)
        connect_ranks(placement, self._updates)

        # Gradients and activations get what is left.
        self._set_up_gradients(placement, stage.module)
        self._work = StepWork()
        room = divide_room(spec, placement, stage.module, self.sums, self._work)
        self._set_up_passes(placement, stage.module, room)
        self._set_up_averages(placement, stage.trained_shapes)

        self.checks: StageChecks = StageChecks(
            self._passes, spec.codec_steps, self._work, self._parameters, self._named, self._common
        )
        hashed = self._named if self._common is None else self._common
        trained_count = trained_parameters(spec.model, spec.stage)
        self._hash = ParameterHash(hashed, self._parameters, stage.frozen_hash, trained_count, self.device)
        self.own_state: OwnState | None = None
        """Saves and loads this rank's part of the state, if there are several ranks."""
        if placement.local.world_size > 1:
            self.own_state = self._new_own_state()
            calm_gloo_threads()  # all process groups are formed by now
        self.compilation = compile_kernels(spec, placement, stage.module, self._updates, room)
        """Chooses between eager and compiled kernels, if this shard compiles them."""
        trim_heap(trained_count)

    def _set_up_gradients(self, placement: Placement, module: StageModule) -> None:
        """Set up the sums of the gradients, in the way that the remaining memory allows."""
        self.sums, self.slower_way = plan_gradient_sums(self.spec, placement, module)
        self._accumulator = Accumulator(self._slices | self._codecs.slices, self._ranks, self.device, self.sums)
        self._updates.expect_parts(self._accumulator.parts)
        self._weights = build_weight_gradients(self.spec, placement, module, self._accumulator, self.sums)
        self._others = {name: param for name, param in self._parameters.items() if name not in self._weights}
        """Parameters whose gradients torch computes in the backward pass."""

    def _set_up_passes(self, placement: Placement, module: StageModule, room: Callable[[], CardRoom]) -> None:
        """Set up the forward and backward passes, also those that calibrate a codec or score pairs."""
        spec = self.spec
        plan = PairPlan(spec.train, spec.codec_steps, spec.first_step, spec.first_sample)
        preference = PreferenceLoss(plan) if spec.train.has_pairs and spec.stage.head else None
        self._passes = build_passes(
            spec,
            placement,
            module,
            self._codecs,
            self._weights,
            preference=preference,
            room=room,
            new_sums=self._new_sums,
        )
        self.stopwatch = self._passes.stopwatch
        """Counts encoding, the forward pass before a loss and updates; callers count what else they do."""
        self.guard = self._passes.guard
        """Tests the inputs and results of passes, while its caller turns it on."""
        self.probe = AttentionProbe(spec.train.attention_logit_every, compiled=placement.compiles_blocks)
        """Has the largest attention logit of this rank's heads and rows, after a pass that was measured."""
        self.calibration: CalibrationStep = CalibrationStep(self._passes, self._ranks)
        self.pairs: StagePairs = StagePairs(self._passes, preference, plan, self._work, self._ranks)
        self._finished_sums: PassSums | None = None
        """The named sums of the microbatch whose backward pass has run last."""

    def _set_up_averages(self, placement: Placement, shapes: dict[str, tuple[int, ...]]) -> None:
        """Choose the device that prepares what replicas exchange, and make the common state of local steps."""
        spec = self.spec
        local_steps = spec.averaging.has_local_steps
        # Only local steps, rounded averages and codecs that learn compute anything from an average.
        averages = local_steps or spec.averaging.bits < 16 or self._codecs.slices
        self._averages_on = averaging_device(self.device) if averages else "cpu"
        """The device that rounds this replica's part of an average, and on which the codecs learn."""
        self._has_weights_on_card = self._averages_on != "cpu" and placement.local.offload == "none"
        self._exported: ExportedPart | None = None
        self._common: CommonState | None = None
        if local_steps:
            self._common = NEW_COMMON_STATE.require("averaging.interval above 1")(
                self._named,
                shapes,
                self._accumulator.parts,
                self.device,
                shares=spec.shares_state,
                custom=outer_updates(spec.averaging, spec.optimizer.tables, shapes, self._ranks, self.device),
                on_card=self._has_weights_on_card,
                has_ema=bool(spec.optimizer.ema),
            )
        self.shared_state = self._common.shared if self._common else None
        """Has the weights and the outer momentum of `named_state`, if other processes can read them."""
        self._kept: Tensor | SlicedGradient | None = None
        """The gradient that `keep_gradient` has left on the device for `apply`."""

    def _new_own_state(self) -> OwnState:
        with_modes = self._updates.custom if isinstance(self.evaluation, EvaluationWeights) else None
        renamed = names_in_checkpoints(self._parameters) if self.spec.optimizer.ema else {}
        return OwnState(
            self._named,
            self._common,
            self._codecs,
            self.pairs,
            self._updates.updater,
            with_modes,
            renamed,
            self._ranks,
            self.device,
        )

    # One microbatch

    def forward(self, key: Key, x: Array | Arrays, keep: bool, labels_BT: Array | None = None) -> Arrays:
        """Return the stage's output [B, T, D], encoded. With `keep`, its activations are kept for `backward`.

        The codec `transform` needs the labels at all stages.
        """
        self._between_passes()
        # A pass that keeps nothing is for validation, where the microbatch's index chooses the coding. -1 is training.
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
        """Make passes return device tensors instead of arrays inside this context. They always accept both."""
        return self._codecs.sending_from_device()

    def _new_sums(self, step: int, labels_BT: Array | None, rows: int, tokens: TokenShare | None) -> PassSums:
        """Return the collector of a training pass's named sums, for this rank's rows and tokens."""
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

    def _probed(self, stage_input: StageInput, key: Key) -> StageInput:
        """Return the input of a training pass, with the probe if a measurement is due."""
        probe = self.probe.for_pass(key[0])
        return stage_input if probe is None else replace(stage_input, context=replace(stage_input.context, probe=probe))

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
        """Copy a flat vector to the host. If the GPU rounds averages, also keep it there for `take_exported`."""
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
        self._updates.step(gradient, factor, self.steering.learning_rate(step), self._ema_share(step))

    def _ema_share(self, step: int, length: int = 1) -> float:
        return share_of_new_weights(self.spec.optimizer.ema, self.spec.codec_steps.updates_before(step), length)

    def _learn(self, average: Tensor) -> None:
        """Give the codecs their sums, which follow the parameters in the flat gradient."""
        for name, sums in self._accumulator.parts.all_gather(average, self._codecs.slices, self.device):
            # A dormant shard only applies others' averages and hardly ever encodes, so the next round need not wait.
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
        """Reset the inner optimizer's moments to those of a newcomer. A collective call."""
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

        That is (start weights - own weights) times this replica's share of the round's microbatches, followed by the
        codecs' sums. Microbatches that are counted but in no inner step yet get one first. More work and another export
        may follow. A collective call.

        A replica that has counted nothing returns zeros. Otherwise the difference is computed in the accumulator's
        memory if the GPU has the weights and may compute averages (`averaging_device`), and else on the host.
        """
        assert self._common is not None
        norm = self.inner_step(step + length - 1)
        self._exported = None
        if not self._work.counted:  # leave the gradients' memory untouched, so that an idle shard never pages it in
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
        if not math.isfinite(norm or 0.0):  # the inner step was skipped, so NaN marks this export as unusable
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
        tensors = initial_state(self.state_inventory(), InitialValues(spec.model, spec.train.seed))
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
        """The object that loads a checkpoint's tensors. `saved_name` says what each is called there."""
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
        if self._updates.custom is None or self._common is not None or not traits(self.spec.optimizer).has_modes:
            return None
        return EvaluationWeights(CheckpointState(self), self._named, self._updates.custom)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Compute with the `evaluation` weights in this context. Nothing else may read the state. A collective call."""
        if not self._named.has_ema:
            assert self.evaluation is not None
            with self.checks.using_weights(dict(self.evaluation.full_parameters())):
                yield
            return
        self._updates.swap_with_ema()
        try:
            yield
        finally:
            self._updates.swap_with_ema()
            self._work.drop_graphs()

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
        """Return a checksum of the weights, computed where they are. Unlike the hash, it guards only against faults."""
        return self._hash.checksum(self._shapes)


class CheckpointState:
    """An engine's state with its inner moments, so that a run with one replica a stage resumes exactly.

    With local steps, each replica has its own inner moments. If several replicas write parts of a checkpoint, it mixes
    their moments, which all estimate the same quantities.
    """

    def __init__(self, engine: StageEngine) -> None:
        self.state_inventory = partial(engine.state_inventory, moments=True)
        self.named_state = partial(engine.named_state, moments=True)
        self.load_named_state = partial(engine.load_named_state, moments=True)


def _on_host(message: Arrays) -> Arrays:
    """Return a message to keep for the backward pass, or () if it is a device tensor from a direct link.

    Such a message is dense, so nothing reads it again, and keeping it would fill the device.
    """
    return () if isinstance(cast(object, message[0]), Tensor) else message
