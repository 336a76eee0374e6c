"""The same training in one process with plain torch, to compare runs of the mesh with.

It shares model, data, learning rates and codecs with the mesh, but not its computation: gradients come from `backward`,
norm and update from torch.

`run_reference` builds the model, and `train_steps` is the loop. It drives a `Learner`: `WholeModel` here, or
`ReplicatedModel` for local steps. Not every step trains. Some *calibrate* a codec, some *score* preference pairs with
the reference model, and a *closing* step after the last one only validates. *Steering* is the config with the settings
that a run has changed while it trained. *Named sums* are a pass's auxiliary losses and statistics.

In a *distilled* microbatch, which a lesson (`train.objective=teach`) uses, each row comes twice: the loss keeps the
tuned model's output on the odd rows close to the base model's on the even rows.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol, runtime_checkable

import torch

from actors.interface.counted_tokens import StepSamples, loss_scale, plain_ids, trimmed_length
from actors.interface.token_source import SteerableOpener, TokenSource
from actors.run_events.codec import CodecChecked, codec_checked
from actors.steps.shared.shard_jobs import Purpose
from orchestrator.run.reference.plain_average import PlainAverage
from sharding.codecs.boundary import build_boundaries
from sharding.codecs.learning_steps import EXACT, collects_sums
from sharding.codecs.preparation import codec_steps
from sharding.codecs.whole_model import Crossings
from sharding.config import DENSE, AveragingConfig, CodecConfig, ModelConfig, OptimizerConfig
from sharding.model.attention_probe import AttentionProbe
from sharding.model.custom_loss import CustomLoss, MicrobatchLoss
from sharding.model.dropout import AdapterDropout
from sharding.model.interface import StageModule
from sharding.model.loss import mean_cross_entropy
from sharding.model.named_sums import PassSums
from sharding.model.preference import PreferenceLoss, leads
from sharding.model.row_keys import RowKeys
from sharding.model.stage import whole_model
from sharding.optimizers.builder import build_whole_optimizer
from sharding.optimizers.groups import set_learning_rate
from sharding.optimizers.master_weights import MasterWeights
from sharding.optimizers.modes import evaluation_mode, has_modes
from sharding.packed_rows import is_distilled, is_symmetric
from sharding.parallel.layers import without_adapters
from sharding.plan.codec_steps import CodecSteps, Coding
from sharding.plan.named_sums import NO_SUMS, LoadSigns, Metrics, NamedSums, load_signs, step_metrics
from sharding.plan.optimizer_traits import traits
from sharding.plan.pairs import NO_TALLY, PairPlan, PairTally, PassId
from sharding.plan.partition import partition
from sharding.plan.steering import Steering, StepSettings
from sharding.train_config import TrainConfig


@dataclass(frozen=True)
class ReferenceStep:
    """The figures of one step. The closing step trains nothing: it has no loss and no tokens."""

    step: int
    loss: float | None
    grad_norm: float | None
    lr: float
    tokens: int
    seconds: float
    validation_loss: float | None
    check: CodecChecked | None = None
    """What the codec has cost before this step, if that was measured."""
    tally: PairTally = NO_TALLY
    validation_tally: PairTally = NO_TALLY
    set_losses: tuple[float, ...] = ()
    dropped_tokens: int = 0
    max_attention_logit: float | None = None
    metrics: Metrics = ()


@dataclass(frozen=True)
class Sample:
    """The tokens of one microbatch."""

    inputs: torch.Tensor
    labels: torch.Tensor
    loss: Callable[[torch.Tensor], torch.Tensor]
    """Returns the loss for its logits."""


@dataclass(frozen=True)
class ReplayedStep:
    """One step of a flowing round, in which consecutive steps overlap (see `flowing.py`)."""

    loss: float
    dropped_share: float
    seconds: float
    """Its equal part of the time that the round has taken."""
    sums: NamedSums = NO_SUMS
    """The named sums of the microbatches that the round has learned from."""


@dataclass(frozen=True)
class Steered:
    """The changes that a run has decided, and what opens their samples."""

    steering: Steering
    opener: SteerableOpener


def run_reference(
    model: ModelConfig,
    optimizer: OptimizerConfig,
    train: TrainConfig,
    tokens: TokenSource,
    on_step: Callable[[ReferenceStep], None],
    threads: int = 2,
    stages: int = 1,
    layers_per_stage: Sequence[int] = (),
    codec: CodecConfig = DENSE,
    *,
    activation_checkpointing: bool = False,
    averaging: AveragingConfig = EXACT,
    steered: Steered | None = None,
    before_step: Callable[[StageModule, int], None] = lambda whole, step: None,
) -> None:
    """Train a new model for train.steps steps and call `on_step` after each. `model` needs a vocabulary size.

    Activations and gradients pass through `codec` where a mesh of `stages` stages sends them, whose numbers
    of layers are `layers_per_stage`. `averaging` says in which steps the codec learns. `steered`: see `train_steps`.
    `before_step` gets the model before each step that trains.
    """
    torch.set_num_threads(threads)
    whole = whole_model(model, train.seed)
    whole.activation_checkpointing = activation_checkpointing
    boundaries = build_boundaries(codec, model, stages, averaging)
    crossings = Crossings(whole, partition(model, stages, layers_per_stage), boundaries)
    steps = codec_steps(codec, model, train, stages)

    def begin_step(step: int) -> None:
        crossings.finish_step()
        crossings.collect(collects_sums(averaging, step))
        if steps.calibrates(step - 1) and not steps.calibrates(step):
            crossings.finish_calibration()
        if step < (steered.steering.total_steps if steered else steps.total(train.steps)):
            before_step(whole, step)

    train_whole_model(
        whole,
        optimizer,
        train,
        tokens,
        on_step,
        begin_step,
        steps=steps,
        expect=crossings.expect,
        dropout=model.lora_dropout,
        steered=steered,
        model=model,
    )


def train_whole_model(
    whole: StageModule,
    optimizer: OptimizerConfig,
    train: TrainConfig,
    tokens: TokenSource,
    on_step: Callable[[ReferenceStep], None],
    begin_step: Callable[[int], None] = lambda step: None,
    resumed: tuple[int, torch.optim.Optimizer] | None = None,
    steps: CodecSteps | None = None,
    expect: Callable[[torch.Tensor, Coding], None] = lambda labels, coding: None,
    dropout: float = 0.0,
    steered: Steered | None = None,
    model: ModelConfig | None = None,
) -> None:
    """Train a model for train.steps steps. Call `begin_step` before and `on_step` after each, and once at the end.

    resumed: the first step and the optimizer, if this continues an interrupted training.
    steps: those that calibrate or check the codecs in the model.
    expect: gets the labels of each microbatch before its forward pass, and how it crosses the boundaries.
    dropout: `model.lora_dropout`.
    model: its config, by which `optimizer.groups` knows the names that transformers has for its parameters.
    """
    first, updates = resumed or (0, None)
    steps = steps or CodecSteps()
    adapter_dropout = AdapterDropout(whole, dropout, train.seed)
    probe = AttentionProbe(train.attention_logit_every)
    steering = steered.steering if steered else None
    learner = WholeModel(
        whole, optimizer, updates, begin_step, expect, adapter_dropout, probe, steering, model, train.seed
    )
    train_steps(learner, optimizer, train, tokens, on_step, steps, first, steered)


class Learner(Protocol):
    """What `train_steps` trains."""

    def begin_step(self, step: int) -> range:
        """Prepare a step. Return the steps whose validations take place before it: those of a round that it begins."""

    def logits(self, inputs: torch.Tensor, labels: torch.Tensor, coding: Coding, index: int | None) -> torch.Tensor:
        """Run the forward pass of a training microbatch of the step, or with the index None of a held-out one."""

    def update(self, lr: float | None) -> float:
        """End the step with an update at the rate `lr`, or with None without one. Return the gradient's norm."""


@runtime_checkable
class Replaying(Protocol):
    """A `Learner` that follows flowing rounds, in which the passes of two steps interleave."""

    def replay(self, sample_of: Callable[[int, int], Sample]) -> ReplayedStep | None:
        """Train the step that has begun, with the samples by step and index; return None unless it has flowed."""


@runtime_checkable
class Probing(Protocol):
    """A `Learner` that follows `train.attention_logit_every`."""

    def take_attention_logit(self) -> float:
        """Return the largest attention logit of the step that has ended, or of its round so far; 0 if none."""


@runtime_checkable
class Balancing(Protocol):
    """A `Learner` that follows `model.expert_balance` in a mixture whose routers have a bias."""

    def move_biases(self, signs: LoadSigns, steps: int) -> None:
        """Move the routers' biases after a step, or after a round of `steps` steps."""


@runtime_checkable
class Evaluating(Protocol):
    """A `Learner` that may validate with other weights than it trains."""

    def evaluating(self) -> AbstractContextManager[None]:
        """Return a block in which the learner computes with its validation weights."""


class WholeModel:
    """A `Learner` with one copy of the model, which gets the gradients of all microbatches; see `train_whole_model`."""

    def __init__(
        self,
        whole: StageModule,
        optimizer: OptimizerConfig,
        updates: torch.optim.Optimizer | None = None,
        begin_step: Callable[[int], None] = lambda step: None,
        expect: Callable[[torch.Tensor, Coding], None] = lambda labels, coding: None,
        dropout: AdapterDropout | None = None,
        probe: AttentionProbe | None = None,
        steering: Steering | None = None,
        model: ModelConfig | None = None,
        seed: int = 0,
    ) -> None:
        self._seed = seed
        self._steering = steering
        self._probe = probe or AttentionProbe()
        self._dropout = dropout or AdapterDropout(whole, 0.0, 0)
        self._step = 0
        self._whole = whole
        self._begin_step = begin_step
        self._expect = expect
        self._masters = MasterWeights(whole.named_parameters())
        self._updates = updates or build_whole_optimizer(self._masters.by_name, optimizer, model)
        self._optimizer = optimizer
        self._has_modes = traits(optimizer).has_modes if optimizer.description else has_modes(self._updates)
        self._ema = PlainAverage(self._masters.by_name, optimizer.ema) if optimizer.ema else None

    def begin_step(self, step: int) -> range:
        """Prepare a step."""
        self._step = step
        self._begin_step(step)
        return range(step, step + 1)

    def logits(self, inputs: torch.Tensor, labels: torch.Tensor, coding: Coding, index: int | None) -> torch.Tensor:
        """Run a forward pass."""
        id = None if index is None else PassId(self._step, index)
        context = self._whole.context_of(labels.cpu().numpy(), str(labels.device))
        if id is not None:
            keys = RowKeys.of(self._seed, id, len(inputs), range(len(inputs)))
            context = replace(context, probe=self._probe.for_pass(id.step), keys=keys)
        if context.is_distilled:
            # Even rows get the logits of the base model (without adapters), and odd rows those of the tuned one.
            # Unlike in a mesh, a codec that learns does not learn from the base model's rows.
            half = partial(self._whole, inputs[1::2], context=context.of_odd_rows())
            self._expect(labels[0::2], coding)
            with torch.no_grad(), without_adapters(self._whole):
                base = half()
            self._expect(labels[1::2], coding)
            return torch.stack((base, self._dropout.run(half, None, range(0), 0)), 1).flatten(0, 1)
        self._expect(labels, coding)
        return self._dropout.run(lambda: self._whole(inputs, context=context), id, range(len(inputs)), inputs.shape[1])

    def update(self, lr: float | None) -> float:
        """Clip the gradient and update the weights, unless `lr` is None. Return the norm before clipping."""
        norm = 0.0
        if lr is not None:
            settings = self._optimizer if self._steering is None else self._steering.at(self._step).optimizer
            limit = settings.max_grad_norm or float("inf")
            norm = float(torch.nn.utils.clip_grad_norm_(self._masters.by_name.values(), limit, foreach=False))
            set_learning_rate(self._updates, lr)
            self._updates.step()
            self._masters.publish()
            if self._ema is not None:
                self._ema.update(self._masters.by_name)
        self._updates.zero_grad()
        return norm

    def take_attention_logit(self) -> float:
        """Return the largest attention logit of the step; 0 if it was not measured."""
        return self._probe.take()

    @torch.no_grad()
    def move_biases(self, signs: LoadSigns, steps: int) -> None:
        """Balance the experts after a step."""
        if self._whole.balance is None:
            return
        masters = self._masters.by_name
        for name, values in self._whole.balance.moved_biases(signs, steps, masters.__getitem__):
            masters[name].copy_(values)
            if self._ema is not None:
                self._ema.by_name[name].copy_(values)
        self._masters.publish()

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Compute with the EMA or the optimizer's evaluation weights meanwhile, if there are such."""
        if self._ema is None and not self._has_modes:
            yield
            return
        with evaluation_mode(self._updates) if self._ema is None else self._ema.in_place_of(self._masters.by_name):
            self._masters.publish()
            yield
        self._masters.publish()


def evaluating(learner: Learner) -> AbstractContextManager[None]:
    """Return a block in which a learner computes with the weights that its run would validate and save."""
    return learner.evaluating() if isinstance(learner, Evaluating) else nullcontext()


class ReferencePairs:
    """The loss of a preference-tuning run from whole logits."""

    def __init__(self, plan: PairPlan) -> None:
        self._plan = plan
        self._loss = PreferenceLoss(plan)
        self._tally = NO_TALLY

    def loss(self, id: PassId, logits: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        """Return the loss of a microbatch. In a step that scores, keep its scores as the reference's."""
        chosen = logits.float().log_softmax(-1).gather(-1, labels.clamp(min=0)[..., None])[..., 0]
        scores = chosen.where(labels >= 0, 0.0).sum(1)
        if self._plan.steps.scores(id.step):
            self._loss.remember(self._plan.first_scored(id.step) + id.index * len(scores) // 2, leads(scores))
        loss = self._loss(id, 0, scores)
        self._tally += self._loss.tally
        return loss

    def take_tally(self) -> PairTally:
        """Return the margins since the last call."""
        tally = self._tally
        self._tally = NO_TALLY
        return tally


def train_steps(
    learner: Learner,
    optimizer: OptimizerConfig,
    train: TrainConfig,
    tokens: TokenSource,
    on_step: Callable[[ReferenceStep], None],
    steps: CodecSteps,
    first: int = 0,
    steered: Steered | None = None,
    device: str = "cpu",
) -> None:
    """Give a learner the microbatches of each step from `first` on, and call `on_step` after each and at the end.

    steered: the changes of a run that this one follows.
    device: where the learner computes.

    Each step takes over the changed settings, validates if that is due, trains, reports, and checks for an early end. A
    learner that replays a flowing round (`Replaying`) computes the training part by itself.
    """
    steering = steered.steering if steered else Steering(StepSettings(optimizer, train, EXACT), steps)
    samples = StepSamples(tokens, train, steps)
    last = steering.total_steps
    pairs = ReferencePairs(PairPlan(train, steps))
    best = (math.inf, first)  # the lowest validation loss, and its step
    custom_loss = CustomLoss(train) if train.loss else None
    this_round = range(first, first + 1)
    round_sums: list[NamedSums] = []

    def sample_of(step: int, index: int, purpose: Purpose = Purpose.TRAIN) -> Sample:
        ids = samples.sample(step, index, purpose)
        ids = ids[:, : trimmed_length(ids[:, 1:]) + 1]  # `transform` has bits only for what is sent
        inputs, labels = (torch.from_numpy(part).long().to(device) for part in (plain_ids(ids[:, :-1]), ids[:, 1:]))
        trains = purpose is Purpose.TRAIN

        def loss_of(logits: torch.Tensor) -> torch.Tensor:
            if train.has_pairs and (trains or not steps.scores(step)):
                return pairs.loss(PassId(step, index, trains), logits, labels)
            scale = loss_scale(train, purpose, ids[:, 1:], samples.counted(step, purpose, index))
            if is_distilled(ids[:, 1:]):
                return _divergence(logits, labels) * scale
            if custom_loss is not None:
                columns = samples.columns(step, index, purpose)
                columns = None if columns is None else columns[:, : labels.shape[1]]
                return MicrobatchLoss(custom_loss, ids[:, 1:], columns, device).mean(logits) * scale
            return mean_cross_entropy(logits, labels, train.z_loss) * scale

        return Sample(inputs, labels, loss_of)

    def losses(step: int, purpose: Purpose, count: int) -> Iterator[torch.Tensor]:
        trains = purpose is Purpose.TRAIN
        for index in range(count):
            sample = sample_of(step, index, purpose)
            coding = steps.coding(step, -1 if trains else index)
            training_index = index if trains and not steps.scores(step) else None
            with nullcontext() if training_index is None else collecting(sample, count, round_sums.append):
                loss = sample.loss(learner.logits(sample.inputs, sample.labels, coding, training_index))
            yield loss

    for step in range(first, last + 1):
        began = time.perf_counter()
        closing = step == last
        if steered is not None and any(change.step == step for change in steering.changes):
            train = steering.at(step).train
            until_now = steering.after(change for change in steering.changes if change.step <= step)
            samples = StepSamples(steered.opener.steered(tokens, until_now), train, steps)

        # Validate.
        validation_size = train.validation_microbatches
        # This is the one step itself, or with local steps a whole round at its first step and empty at its later ones.
        beginning_round = learner.begin_step(step)
        if beginning_round:
            this_round = beginning_round
            round_sums.clear()
        validates = any(steps.validates(number, train.validate_every, closing=closing) for number in beginning_round)
        held_out_count = validation_size if validates else 0
        if steps.checks(step):  # the held-out microbatches pass through the codec, and then again without it
            held_out_count = 2 * steps.compared
        with torch.no_grad(), evaluating(learner) if held_out_count else nullcontext():
            held_out = [value.item() for value in losses(step, Purpose.VALIDATE, held_out_count)]
        coded_loss = sum(held_out[:validation_size]) / validation_size
        dense_loss = sum(held_out[validation_size:]) / validation_size
        check = codec_checked(step, coded_loss, dense_loss, steps.advice) if steps.checks(step) else None
        set_losses = train.set_losses(held_out[:validation_size])
        averaged = train.without_leak(held_out[:validation_size])
        validation_loss = sum(averaged) / max(1, len(averaged))

        # Train.
        loss = None
        norm = None
        lr = None
        validation_tally = pairs.take_tally()
        step_tokens = 0 if closing else train.num_microbatches * train.microbatch_size * train.seq_len
        dropped = 0
        replayed = learner.replay(sample_of) if isinstance(learner, Replaying) and not closing else None
        if replayed is not None:
            loss = replayed.loss
            lr = steering.learning_rate(step)
            dropped = round(step_tokens * replayed.dropped_share)
            round_sums.append(replayed.sums)
        elif not closing:
            with torch.set_grad_enabled(not steps.scores(step)):
                loss = _accumulate(losses(step, Purpose.TRAIN, train.num_microbatches), train.num_microbatches)
            lr = None if steps.prepares(step) else steering.learning_rate(step)
            norm = learner.update(lr)
        sums = sum(round_sums, NO_SUMS)
        if sums.loads and lr is not None and step == this_round[-1] and isinstance(learner, Balancing):
            learner.move_biases(load_signs(sums), len(this_round))
        logit = learner.take_attention_logit() if isinstance(learner, Probing) else 0.0
        seconds = time.perf_counter() - began if replayed is None else replayed.seconds
        on_step(
            ReferenceStep(
                step,
                loss,
                norm,
                lr or 0.0,
                step_tokens - dropped,
                seconds,
                validation_loss if validates else None,
                check,
                pairs.take_tally(),
                validation_tally,
                set_losses,
                dropped,
                logit or None,
                step_metrics([sums]),
            )
        )
        if closing:
            break

        # End early, after the steps that have begun, if the goal is reached or the validation loss has stopped falling.
        if steps.updates_before(step) > optimizer.schedule_start and train.is_learned(set_losses):
            last = min(last, beginning_round.stop)
        if validates and train.patience:
            best = min(best, (validation_loss, step))
            if step - best[1] >= train.patience * train.validate_every:
                last = beginning_round.stop


@contextmanager
def collecting(sample: Sample, microbatches: int, take: Callable[[NamedSums], object]) -> Iterator[None]:
    """Train on the auxiliary losses of a microbatch's forward pass, and give its named sums to `take`."""
    labels = sample.labels.cpu().numpy()
    sums = PassSums(labels, microbatches)
    with nullcontext() if is_distilled(labels) else sums.collecting():
        yield
    take(sums.read())


def _divergence(logits: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    """Return a distilled microbatch's loss: the KL divergence between base (even rows) and tuned model (odd rows)."""
    counts = labels[1::2] >= 0
    base = logits[0::2][counts].detach().float().log_softmax(-1)
    tuned = logits[1::2][counts].float().log_softmax(-1)
    total = torch.nn.functional.kl_div(tuned, base, log_target=True, reduction="sum")
    if is_symmetric(int(labels[0, 0])):
        total = total + torch.nn.functional.kl_div(base, tuned, log_target=True, reduction="sum")
    return total / counts.numel()


def _accumulate(losses: Iterator[torch.Tensor], count: int) -> float:
    """Backpropagate the mean of `count` losses, one at a time, and return that mean."""
    total = 0.0
    for loss in losses:
        if loss.requires_grad:
            torch.autograd.backward(loss / count)
        total += loss.item()
    return total / count
