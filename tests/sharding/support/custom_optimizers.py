"""Custom optimizers as users register them: the two examples, some of torch's, and three that are written here."""

from __future__ import annotations

import os
import runpy
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from pathlib import Path
from unittest import mock

import torch

from sharding.config import OptimizerConfig
from sharding.custom_optimizer.optimizer_trial import described
from sharding.parts import load_part
from sharding.sections import Sections
from tessera import registry
from tests.sharding.support.moves import ONE
from tests.sharding.support.pipeline import MODEL
from tests.sharding.support.replicas import AVERAGING, Replicas

EXAMPLES = Path(__file__).parents[3] / "examples"
OPTIONS = {"soap": {"sides": 1, "eps": 1e-3}, "rmsprop": {"eps": 1e-4, "momentum": 0.5}, "outer_adam": {"eps": 1e-3}}
"""A large `eps` keeps them from amplifying the rounding of tiny gradients."""


class Counting(torch.optim.Optimizer):
    """SGD whose steps shrink with a count in the group, and whose state has tensors and values of many kinds."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr, "count": 0})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            group["count"] += 1
            for weight in group["params"]:
                state = self.state[weight]
                state["third"] = state.get("third", 1.0) / 3
                before, _ = state.get("last", (torch.zeros_like(weight), None))
                state["last"] = (weight.grad, [None, weight.grad > 0, weight.grad.double().amax()])
                weight -= (weight.grad + before * state["third"]) * (group["lr"] / group["count"])


class Averaged(torch.optim.Optimizer):
    """SGD with modes, whose evaluation weights are a running average of its weights."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for weight in group["params"]:
                weight -= weight.grad * group["lr"]
                self.state[weight]["mean"] = (self.state[weight].get("mean", weight) + weight) / 2

    def train(self):
        """The caller puts the training weights back."""

    def eval(self):
        for weight, state in self.state.items():
            weight.copy_(state.get("mean", weight))


def nesterov_of_torch(groups, lr):
    return torch.optim.SGD(groups, lr=lr, momentum=AVERAGING.outer_momentum, nesterov=True)


@cache
def _examples():
    with mock.patch.object(registry, "_parts", {}) as parts:
        for name in ("soap", "outer_adam"):
            runpy.run_path(str(EXAMPLES / f"{name}.py"))
    return parts


def all_parts():
    """Return (kind, name) -> part. torch's classes are wrapped, or their hash would be that of all of torch."""
    return _examples() | {
        ("optimizer", "counting"): lambda groups, lr: Counting(groups, lr),
        ("optimizer", "averaged"): lambda groups, lr: Averaged(groups, lr),
        ("optimizer", "rmsprop"): lambda groups, **options: torch.optim.RMSprop(groups, **options),
        ("outer_optimizer", "torch_nesterov"): lambda groups, lr: nesterov_of_torch(groups, lr),
    }


@contextmanager
def registered(folder):
    """Hand these parts over to this process, as to a child."""
    folder.mkdir(exist_ok=True)
    with mock.patch.object(registry, "_parts", all_parts()), mock.patch.dict(os.environ, registry.hand_over(folder)):
        load_part.cache_clear()
        yield
    load_part.cache_clear()


def custom_sections(name, outer="nesterov", averaging=AVERAGING, model=MODEL, options=None):
    """Return the described optimizer, which clips, warms up and decays, and the averaging."""
    options = OPTIONS.get(name, {}) if options is None else options
    optimizer = OptimizerConfig(name, lr=1e-3, eps=1e-5, max_grad_norm=0.5, warmup_steps=2, options=options)
    averaging = replace(averaging, outer_optimizer=outer, outer_options=OPTIONS.get(outer, {}))
    return described(Sections(model=model, optimizer=optimizer, averaging=averaging))


def custom_replicas(name, outer="nesterov", names="ab", place=ONE, model=MODEL, averaging=AVERAGING, **local):
    optimizer, averaging = custom_sections(name, outer, averaging, model)
    return Replicas(optimizer, names, place, model, averaging, **local)
