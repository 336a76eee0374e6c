"""The same training in one process with plain torch, to compare runs of the mesh with.

It shares model, data, learning rates and codecs with the mesh, but not its computation: gradients come from `backward`,
norm and update from torch.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch

from actors.interface.counted_tokens import StepSamples, plain_ids
from actors.interface.token_source import Int32, TokenSource
from actors.steps.core.setup import TrainConfig
from actors.steps.core.shard_jobs import Purpose
from sharding.codecs.boundary import build_boundaries
from sharding.codecs.whole_model import Crossings
from sharding.config import DENSE, CodecConfig, ModelConfig, OptimizerConfig
from sharding.model.loss import mean_cross_entropy
from sharding.model.stage import Stage, whole_model
from sharding.optimizers.builder import build_whole_optimizer, set_learning_rate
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
    train_whole_model(whole, optimizer, train, tokens, on_step, lambda step: crossings.finish_step())


def train_whole_model(
    whole: Stage,
    optimizer: OptimizerConfig,
    train: TrainConfig,
    tokens: TokenSource,
    on_step: Callable[[ReferenceStep], None],
    begin_step: Callable[[int], None] = lambda step: None,
    resumed: tuple[int, torch.optim.Optimizer] | None = None,
) -> None:
    """Train a model for train.steps steps. Call `begin_step` before and `on_step` after each, and once at the end.

    resumed: the first step and the optimizer, if this continues an interrupted training.
    """
    first, updates = resumed or (0, build_whole_optimizer(dict(whole.named_parameters()), optimizer))
    for step in range(first, train.steps + 1):
        began = time.perf_counter()
        begin_step(step)
        closing = step == train.steps
        due = train.validate_every > 0 and (closing or step % train.validate_every == 0)
        validation = _validate(whole, train, tokens) if due else None
        loss, norm, lr = None, None, 0.0
        if not closing:
            loss = _accumulate(whole, train, tokens, step)
            clip = optimizer.max_grad_norm if optimizer.max_grad_norm > 0 else float("inf")
            norm = float(torch.nn.utils.clip_grad_norm_(whole.parameters(), clip, foreach=False))
            lr = learning_rate(optimizer, step, train.steps)
            set_learning_rate(updates, lr)
            updates.step()
            updates.zero_grad()
        count = 0 if closing else train.num_microbatches * train.microbatch_size * train.seq_len
        on_step(ReferenceStep(step, loss, norm, lr, count, time.perf_counter() - began, validation))


def _accumulate(whole: Stage, train: TrainConfig, tokens: TokenSource, step: int) -> float:
    total, scale = 0.0, StepSamples(tokens, train).scale(step, Purpose.TRAIN)
    for index in range(train.num_microbatches):
        loss = _loss(whole, tokens.microbatch(step, index)) * scale
        torch.autograd.backward(loss / train.num_microbatches)
        total += loss.item()
    return total / train.num_microbatches


@torch.no_grad()
def _validate(whole: Stage, train: TrainConfig, tokens: TokenSource) -> float:
    losses = [_loss(whole, tokens.validation(index)).item() for index in range(train.validation_microbatches)]
    return sum(losses) / len(losses) * StepSamples(tokens, train).scale(0, Purpose.VALIDATE)


def _loss(whole: Stage, sample: Int32) -> torch.Tensor:
    inputs, labels = (torch.from_numpy(ids).long() for ids in (plain_ids(sample[:, :-1]), sample[:, 1:]))
    return mean_cross_entropy(whole(inputs), labels)
