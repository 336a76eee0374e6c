"""One training of the study, with the model, codecs and rounds of `tessera reference`."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor

from benchmarks.quality.open_run.arms import STAGES, Arm, Size
from benchmarks.quality.training import speeches, validation_loss
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.source import CorpusTokens, OpenTokens
from orchestrator.reference.local_steps import ReplicatedModel
from orchestrator.reference.routes import flowing_routes
from orchestrator.reference.training import Learner, ReferenceStep, WholeModel, train_steps
from orchestrator.run.preparation.resolve import resolve_data
from sharding.codecs.boundary import build_boundaries
from sharding.codecs.formats import Direction, TransformFormat, boundary_bytes_per_token, message_format
from sharding.codecs.learning_steps import GROWTH, collects_sums
from sharding.codecs.whole_model import Crossings
from sharding.config import AveragingConfig
from sharding.model.stage import whole_model
from sharding.optimizers import matrix_updates
from sharding.optimizers.builder import build_whole_optimizer
from sharding.optimizers.stacked_muon import orthogonalized_stack
from sharding.plan.codec_steps import Coding
from sharding.plan.partition import partition

PROMPT = b"The people of the United States have"
WRITTEN_TOKENS = 40
TEMPERATURE = 0.7
LEARNING = AveragingConfig(interval=16, bits=2, growth=GROWTH)
"""Codecs learn as rarely as with these rounds, also in arms with exact averages."""


@dataclass(frozen=True)
class Trained:
    """The result of one training."""

    losses: list[tuple[int, float]]
    """(tokens trained, loss on a part of the held-out text), through the codecs."""
    loss: float
    """The last loss, on all held-out text."""
    bytes_per_token: float
    """Over one boundary, in both directions together."""
    channels: int
    sample: str
    seconds: float


def train_arm(arm: Arm, size: Size, show: Callable[[int], None]) -> Trained:
    """Train, and call `show` with the number of steps done."""
    began = time.process_time()
    config = resolve_data(load(None, [*arm.settings(size), f"data.source={speeches()}"]))
    tokens = OpenTokens(config.data, config.train)()
    assert isinstance(tokens, CorpusTokens)
    held_out = torch.from_numpy(np.stack([tokens.validation_sample(number) for number in range(size.held_out)])).long()
    # Only at the end of a round do replicas have the same weights.
    ends = [steps.stop for steps in config.rounds.starting_at(0)]
    wanted = np.linspace(0, config.train.steps, size.validations + 1)[1:]
    validated = {min(end for end in ends if end >= step) for step in wanted}
    learner = ReplicatedModel(config, flowing_routes(config)) if arm.has_rounds else _whole(arm, config)
    losses: list[tuple[int, float]] = []

    def on_step(step: ReferenceStep) -> None:
        done = step.step + 1
        show(done)
        if done in validated:
            some = held_out[: max(1, size.held_out // 4)]
            losses.append((done * size.sequences * size.seq_len, validation_loss(learner, some)))

    with patch.object(matrix_updates, "orthogonalized", _orthogonalized):
        train_steps(learner, config.optimizer, config.train, tokens, on_step, config.codec_steps)
    return Trained(
        losses,
        validation_loss(learner, held_out),
        sum(boundary_bytes_per_token(config.codec, config.model, way, size.seq_len) for way in Direction),
        _channels(config),
        _sample(learner, tokens),
        time.process_time() - began,
    )


def _orthogonalized(matrix: Tensor) -> Tensor:
    """Muon's iteration in fp32. That of a run has the same bits on all machines, and takes several times as long."""
    return orthogonalized_stack(matrix[None])[0].contiguous()


def _channels(config: RunConfig) -> int:
    format_ = message_format(config.codec, config.model, Direction.FORWARD)
    return format_.kept if isinstance(format_, TransformFormat) else config.model.hidden_size


def _whole(arm: Arm, config: RunConfig) -> Learner:
    """Return a single model. Exact averages equal one large batch."""
    whole = whole_model(config.model, config.train.seed)
    stages = partition(config.model, STAGES)
    if arm.frozen:
        assert whole.embedding is not None
        for module in (whole.embedding, *(whole.layers[str(layer)] for layer in range(stages[-1].layers.start))):
            module.requires_grad_(False)
    trained = {name: parameter for name, parameter in whole.named_parameters() if parameter.requires_grad}
    updates = build_whole_optimizer(trained, config.optimizer)
    if config.codec.name == "dense":
        return WholeModel(whole, config.optimizer, updates)
    crossings = Crossings(whole, stages, build_boundaries(config.codec, config.model, STAGES, LEARNING))

    def begin_step(step: int) -> None:
        crossings.finish_step()
        crossings.collect(collects_sums(LEARNING, step))

    return WholeModel(whole, config.optimizer, updates, begin_step, crossings.expect)


@torch.no_grad()
def _sample(learner: Learner, tokens: CorpusTokens) -> str:
    """Return what the model writes through its codecs."""
    generator = torch.Generator().manual_seed(0)
    ids = [int(token) for token in tokens.tokenizer.encode(PROMPT)]
    for _ in range(WRITTEN_TOKENS):
        row: Tensor = torch.tensor([[*ids, 0]])
        logits = learner.logits(row[:, :-1], row[:, 1:], Coding.CODEC, None)[0, -1]
        ids.append(int(torch.multinomial((logits / TEMPERATURE).softmax(-1), 1, generator=generator)))
    return tokens.tokenizer.decode(ids)
