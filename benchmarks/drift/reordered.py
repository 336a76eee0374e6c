"""How far two correct trainings with a lossy codec can be from each other.

Replicas add the gradients of their microbatches in another order than one process does, which changes the last bits of
the weights. Sooner or later a value is rounded to another code. That changes the next update by far more than its last
bits, so more codes differ. Here the same happens without a mesh: one process trains twice, with opposite orders.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from actors.interface.token_source import Int32, TokenSource
from benchmarks.codecs.contenders import CONFIGURED
from orchestrator.data.config import DataConfig
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.reference.training import ReferenceStep, train_whole_model
from sharding.codecs.base import Array, Arrays, Known
from sharding.codecs.boundary import Boundary, build_boundaries
from sharding.codecs.formats import Direction
from sharding.codecs.whole_model import Crossings
from sharding.config import CodecConfig, ModelConfig, OptimizerConfig
from sharding.model.stage import whole_model
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig

COMPARED = ("dense", "int8", "int4", "transform-16x")
STAGES = 3
SEEDS = 5
MODEL = ModelConfig(hidden_size=64, num_layers=3, num_heads=4, num_kv_heads=2, intermediate_size=96)
OPTIMIZER = OptimizerConfig(lr=3e-3, schedule="constant", warmup_steps=5)
TRAIN = TrainConfig(steps=20, num_microbatches=4, microbatch_size=4, seq_len=32, validate_every=0)


@dataclass(frozen=True)
class Drift:
    """The differences between two trainings, for each step."""

    losses: list[float]
    """Relative to the loss."""
    shares: list[float]
    """Of the messages' bytes."""


@dataclass(frozen=True)
class _RecordedBoundary(Boundary):
    messages: list[Array] = field(default_factory=list)
    """The bytes of each microbatch of the step, in both directions."""

    def observe(self, activations: Arrays, gradients: Arrays, known: Known, device: str) -> dict[Direction, Tensor]:
        self.messages.append(np.concatenate([one.ravel().view(np.uint8) for one in (*activations, *gradients)]))
        return super().observe(activations, gradients, known, device)


class _Reordered:
    def __init__(self, tokens: TokenSource, order: list[int]) -> None:
        self._tokens = tokens
        self._order = order
        self.fingerprint = tokens.fingerprint
        self.validation = tokens.validation

    def microbatch(self, step: int, index: int) -> Int32:
        return self._tokens.microbatch(step, self._order[index])


def _train(codec: CodecConfig, train: TrainConfig, order: list[int]) -> list[tuple[float, Array]]:
    """Return the loss of each step, and the bytes of its messages in an order that does not depend on `order`."""
    tokens = OpenTokens(DataConfig(), train)()
    model = dataclasses.replace(MODEL, vocab_size=tokens.description.vocab_size)
    whole = whole_model(model, train.seed)
    steps = list[tuple[float, Array]]()
    boundaries = [_RecordedBoundary(one.forward, one.backward) for one in build_boundaries(codec, model, STAGES)]
    crossings = Crossings(whole, partition(model, STAGES), boundaries)

    def on_step(step: ReferenceStep) -> None:
        if step.loss is not None:
            steps.append((step.loss, np.stack([one.messages for one in boundaries])[:, np.argsort(order)]))
        for boundary in boundaries:
            boundary.messages.clear()

    train_whole_model(whole, OPTIMIZER, train, _Reordered(tokens, order), on_step, lambda _: crossings.finish_step())
    return steps


def measure_drift(codec: CodecConfig, train: TrainConfig) -> Drift:
    """Train twice, with the microbatches of each step in ascending and in descending order."""
    order = list(range(train.num_microbatches))
    pairs = list(zip(_train(codec, train, order), _train(codec, train, order[::-1]), strict=True))
    return Drift(
        [abs(other - loss) / loss for (loss, _), (other, _) in pairs],
        [float(np.mean(sent != other)) for (_, sent), (_, other) in pairs],
    )


def compare_orders(codecs: Sequence[str]) -> dict[str, float]:
    """Return the figures of these codecs, or of `COMPARED` if there are none."""
    if unknown := [name for name in codecs if name not in CONFIGURED]:
        raise SystemExit(f"--codec {unknown[0]}: runs have no such codec. Use one of {', '.join(CONFIGURED)}.")
    torch.set_num_threads(1)
    return {figure: value for name in codecs or COMPARED for figure, value in _figures(name).items()}


def _figures(name: str) -> dict[str, float]:
    """Return the largest difference of the losses over some seeds, and the share of bytes that begin it.

    The share is that of the steps up to the first with a difference: before it, only the order can cause one.
    """
    largest = 0.0
    shares = list[float]()
    for seed in range(SEEDS):
        drift = measure_drift(CONFIGURED[name], dataclasses.replace(TRAIN, seed=seed))
        first = next((step for step, share in enumerate(drift.shares) if share), TRAIN.steps)
        largest = max(largest, *drift.losses)
        shares = shares + drift.shares[1 : first + 1]
        sys.stderr.write(
            f"{name}, seed {seed}: equal messages in {first} of {TRAIN.steps} steps, "
            f"{drift.shares[-1]:.0%} other bytes in the last one; losses differ by up to {max(drift.losses):.1e}\n"
        )
    return {f"{name}_reordered_loss_error": largest, f"{name}_first_differing_share": float(np.mean(shares))}
