"""Finds a training's best learning rate and momentum, with shorter trainings. Does not import torch."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from orchestrator.planning.trial.arms import Arm, Role
from orchestrator.planning.trial.results import Searched, Trained
from sharding.config import OptimizerConfig

Train = Callable[[Arm], Trained]
"""Trains an arm, or returns its stored result."""
MOMENTA = ("muon_momentum", "beta1")
"""Their defaults suit exact averages. Many replicas may do better with other values."""
MOST_RATES = 8
"""Each further rate is half or twice the best so far, so a search reaches 128 times its first rate."""


@dataclass(frozen=True)
class Tuning:
    """The result of a search."""

    changes: Mapping[str, Any]
    """The best values of the optimizer's settings."""
    best: Trained
    """The best of the short trainings."""
    searched: tuple[Searched, ...]
    is_at_edge: bool
    """Whether a still higher or lower rate might be better."""

    def applied(self, arm: Arm) -> Arm:
        """Return an arm with the settings that were found."""
        return with_optimizer_settings(arm, self.changes)


def with_optimizer_settings(arm: Arm, changes: Mapping[str, Any]) -> Arm:
    """Return an arm with other settings of its optimizer."""
    return replace(arm, config=replace(arm.config, optimizer=replace(arm.config.optimizer, **changes)))


def halved(arm: Arm) -> Arm:
    """Return the same training with half the steps, over which its whole schedule runs."""
    steps = arm.config.train.steps // 2
    shorter = replace(arm, config=replace(arm.config, train=replace(arm.config.train, steps=steps)))
    return with_optimizer_settings(shorter, {"warmup_steps": steps // 32, "decay_start": steps // 2})


def tune(arm: Arm, train: Train, free_momenta: tuple[str, ...] = ()) -> Tuning:
    """Halve or double an arm's rate until both neighbours of the best one are worse.

    The settings in `free_momenta` have their defaults meanwhile. The arm's own values are then tried at the best rate.
    """
    own = {name: getattr(arm.config.optimizer, name) for name in free_momenta}
    usual = {name: getattr(OptimizerConfig(), name) for name in free_momenta}
    tried: list[tuple[dict[str, Any], Trained]] = []

    def loss_with(lr: float, momenta: Mapping[str, float]) -> float:
        changes = {"lr": lr, **momenta}
        short = with_optimizer_settings(halved(arm), changes)
        role = Role.HALF_TOKENS if arm.role is Role.PLAIN else arm.role
        tried.append((changes, train(Arm(role, f"{arm.label}, search {len(tried) + 1}", short.config))))
        return _loss(tried[-1][1])

    lr = arm.config.optimizer.lr
    losses = {lr: loss_with(lr, usual)}
    while (untried := _untried_neighbour(losses)) and len(losses) < MOST_RATES:
        losses[untried] = loss_with(untried, usual)
    if own != usual:
        loss_with(_best_rate(losses), own)
    changes, best = min(tried, key=lambda pair: _loss(pair[1]))
    searched = tuple(Searched(settings, trained.loss, arm.config.train.steps // 2) for settings, trained in tried)
    return Tuning(changes, best, searched, is_at_edge=untried is not None)


def train_tuned(arm: Arm, tuning: Tuning, train: Train) -> tuple[Tuning, Trained]:
    """Train an arm with all its tokens: at the search's best rate, and at half of it, since longer trainings need less.

    Return the tuning with the better of the two rates, and that training.
    """
    lower = replace(tuning, changes={**tuning.changes, "lr": tuning.changes["lr"] / 2})
    tried = [
        (tuning, train(tuning.applied(arm))),
        (lower, train(replace(lower.applied(arm), label=f"{arm.label}, half the rate"))),
    ]
    chosen, trained = min(tried, key=lambda pair: _loss(pair[1]))
    whole = (Searched(used.changes, result.loss, arm.config.train.steps) for used, result in tried)
    return replace(chosen, searched=(*tuning.searched, *whole)), replace(trained, label=arm.label)


def _loss(trained: Trained) -> float:
    return math.inf if trained.loss is None else trained.loss


def _best_rate(losses: Mapping[float, float]) -> float:
    """If all have diverged, it is the lowest."""
    return min(losses, key=lambda lr: (losses[lr], lr))


def _untried_neighbour(losses: Mapping[float, float]) -> float | None:
    best = _best_rate(losses)
    return next((lr for lr in (best / 2, best * 2) if lr not in losses), None)
