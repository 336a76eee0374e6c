"""Replicas that are computed together learn what those of `tessera reference` learn."""

from __future__ import annotations

import pytest
import torch

from orchestrator.data.samples.source import OpenTokens
from orchestrator.planning.trial.replicas import StackedReplicas
from orchestrator.run.reference.local_steps import ReplicatedModel
from orchestrator.run.reference.routes import flowing_routes, regular_routes
from orchestrator.run.reference.training import train_steps
from tests.orchestrator.planning.trial.configs import rounds_config

pytestmark = pytest.mark.slow


class NAdam(torch.optim.NAdam):
    """A custom optimizer. SOAP would not do: a last bit of its gradients moves its result by a hundredth."""


def trained(kind, config):
    routes = flowing_routes(config) if config.averaging.flowing else regular_routes(config)
    learner = kind(config, routes)
    before = torch.cat([weight.flatten() for weight in learner.weights().values()])
    steps = []
    tokens = OpenTokens(config.data, config.train)()
    train_steps(learner, config.optimizer, config.train, tokens, steps.append, config.codec_steps)
    after = torch.cat([weight.flatten() for weight in learner.weights().values()])
    return [step.loss for step in steps[:-1]], after - before


@pytest.mark.parametrize(
    ("settings", "waves", "tolerance"),
    [
        ([], 2, 1e-4),
        (["model.family=qwen2", "optimizer.name=sgd", "optimizer.max_grad_norm=0.1"], 4, 1e-4),
        (["averaging.flowing=false", "optimizer.name=adamw", "averaging.growth=1"], 4, 1e-4),
        (["codec.name=projection", "codec.options={rounding: dense}"], 2, 1e-4),
        (["averaging.outer_optimizer=outer_adam", "averaging.outer_lr=0.01", "optimizer.name=sgd"], 2, 0.02),
        (["optimizer.name=nadam"], 2, 1e-4),
        # Where values are rounded to a few bits, a difference in the last bit changes some codes.
        (["averaging.bits=4"], 2, 0.02),
        (["codec.name=topk", "optimizer.name=sgd"], 2, 0.02),
        (["averaging.bits=4", "averaging.flowing=false"], 2, 0.02),
        (["codec.name=transform", "optimizer.name=sgd"], 2, 0.02),
    ],
)
def test_the_weights_move_as_in_the_reference(tmp_path, examples, register, settings, waves, tolerance):
    register("optimizer", "nadam", NAdam)
    config = rounds_config(tmp_path, *settings, waves=waves)
    losses, change = trained(StackedReplicas, config)
    expected_losses, expected = trained(ReplicatedModel, config)
    assert (change - expected).norm() < tolerance * expected.norm()
    assert losses == pytest.approx(expected_losses, rel=tolerance / 10)
