"""The same training in one process with plain torch, to compare runs of the mesh with.

It shares model, data, learning rates and codecs with the mesh, but not its computation: gradients come from `backward`,
norm and update from torch.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch

from actors.interface.counted_tokens import StepSamples, plain_ids
from actors.interface.token_source import TokenSource
from actors.run_events.codec import CodecChecked, codec_checked
from actors.steps.core.setup import TrainConfig
from actors.steps.core.shard_jobs import Purpose
from sharding.codecs.boundary import build_boundaries
from sharding.codecs.preparation import codec_steps
from sharding.codecs.whole_model import Crossings
from sharding.config import DENSE, CodecConfig, ModelConfig, OptimizerConfig
from sharding.model.loss import mean_cross_entropy
from sharding.model.stage import Stage, whole_model
from sharding.optimizers.builder import build_whole_optimizer, set_learning_rate
from sharding.plan.codec_steps import CodecSteps, Coding
from sharding.plan.lr_schedule import learning_rate
from sharding.plan.partition import partition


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
) -> None:
    """Train a new model for train.steps steps and call `on_step` after each. `model` needs a vocabulary size.

    Activations and gradients pass through `codec` where a mesh of `stages` stages sends them, whose numbers
    of layers are `layers_per_stage`.
    """
    torch.set_num_threads(threads)
    whole = whole_model(model, train.seed)
    whole.activation_checkpointing = activation_checkpointing
    crossings = Crossings(whole, partition(model, stages, layers_per_stage), build_boundaries(codec, model, stages))
    steps = codec_steps(codec, model, train, stages)

    def begin_step(step: int) -> None:
        crossings.finish_step()
        if steps.calibrates(step - 1) and not steps.calibrates(step):
            crossings.finish_calibration()

    train_whole_model(whole, optimizer, train, tokens, on_step, begin_step, steps=steps, expect=crossings.expect)


def train_whole_model(
    whole: Stage,
    optimizer: OptimizerConfig,
    train: TrainConfig,
    tokens: TokenSource,
    on_step: Callable[[ReferenceStep], None],
    begin_step: Callable[[int], None] = lambda step: None,
    resumed: tuple[int, torch.optim.Optimizer] | None = None,
    steps: CodecSteps | None = None,
    expect: Callable[[torch.Tensor, Coding], None] = lambda labels, coding: None,
) -> None:
    """Train a model for train.steps steps. Call `begin_step` before and `on_step` after each, and once at the end.

    resumed: the first step and the optimizer, if this continues an interrupted training.
    steps: those that calibrate or check the codecs in the model.
    expect: gets the labels of each microbatch before its forward pass, and how it crosses the boundaries.
    """
    first, updates = resumed or (0, build_whole_optimizer(dict(whole.named_parameters()), optimizer))
    steps = steps or CodecSteps()
    samples, last = StepSamples(tokens, train, steps), steps.total(train.steps)

    def losses(step: int, purpose: Purpose, count: int) -> Iterator[torch.Tensor]:
        for index in range(count):
            sample = samples.sample(step, index, purpose)
            inputs, labels = (torch.from_numpy(ids).long() for ids in (plain_ids(sample[:, :-1]), sample[:, 1:]))
            expect(labels, steps.coding(step, -1 if purpose is Purpose.TRAIN else index))
            yield mean_cross_entropy(whole(inputs), labels) * samples.scale(step, purpose)

    for step in range(first, last + 1):
        began = time.perf_counter()
        begin_step(step)
        closing, every, half = step == last, train.validate_every, train.validation_microbatches
        with torch.no_grad():
            count = steps.validations(step, every, half, closing=closing)
            held_out = [one.item() for one in losses(step, Purpose.VALIDATE, count)]
        coded, dense = sum(held_out[:half]) / half, sum(held_out[half:]) / half
        validation = coded if steps.validates(step, every, closing=closing) else None
        check = codec_checked(step, coded, dense, steps.advice) if steps.checks(step) else None
        loss, norm, lr = None, None, 0.0
        if not closing:
            loss, norm = _accumulate(losses(step, Purpose.TRAIN, train.num_microbatches), train.num_microbatches), 0.0
            if not steps.calibrates(step):
                clip = optimizer.max_grad_norm if optimizer.max_grad_norm > 0 else float("inf")
                norm = float(torch.nn.utils.clip_grad_norm_(whole.parameters(), clip, foreach=False))
                lr = learning_rate(optimizer, steps.updates_before(step), train.steps)
                set_learning_rate(updates, lr)
                updates.step()
            updates.zero_grad()
        count = 0 if closing else train.num_microbatches * train.microbatch_size * train.seq_len
        on_step(ReferenceStep(step, loss, norm, lr, count, time.perf_counter() - began, validation, check))


def _accumulate(losses: Iterator[torch.Tensor], count: int) -> float:
    total = 0.0
    for loss in losses:
        torch.autograd.backward(loss / count)
        total += loss.item()
    return total / count
