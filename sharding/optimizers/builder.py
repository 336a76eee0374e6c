"""Builds the torch optimizer that every participant uses."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from sharding.config import OptimizerConfig
from sharding.optimizers.matrix_updates import MatrixUpdates
from sharding.optimizers.reproducible import SGD, AdamW, MomentumSGD, Muon, ReproducibleOptimizer, UpdateRule
from sharding.optimizers.stacked_muon import replace_gradients_by_updates
from sharding.parallel.local_ranks import LocalRanks
from sharding.pretrained.names import is_adapter

OPTIMIZERS = ("adamw", "sgd", "muon")
MOMENTUM = "momentum_buffer"
"""The state of a hidden matrix with Muon, which `MatrixUpdates` has."""


def build_optimizer(
    named_parameters: Iterable[tuple[str, nn.Parameter]], config: OptimizerConfig
) -> torch.optim.Optimizer:
    """Build AdamW (Loshchilov & Hutter, arXiv 1711.05101), SGD or Muon. Matrices have weight decay, vectors have none.

    Without `decay_embeddings`, the token embedding has none either, as in OLMo 2 (arXiv 2501.00656).

    Updates have the same bits on every device and layout (`sharding.optimizers.reproducible`), as replicas must have
    equal parameters. The learning rate set here is the peak; the caller sets each step's rate
    (`sharding.plan.lr_schedule`). With Muon, the caller puts the results of `MatrixUpdates` in the place of gradients.

    Raises ValueError for an unknown name.
    """
    groups: dict[tuple[bool, bool, float], dict[str, Any]] = {}
    for name, parameter in named_parameters:
        is_embedding = name.startswith("embedding.")
        is_exempt = is_embedding and not config.decay_embeddings
        decays = _is_matrix(name, parameter.shape) and not is_exempt
        by_muon = uses_muon(config, name, parameter.shape)
        decay = config.weight_decay if decays else 0.0
        rule = Muon() if by_muon else _rule(config)
        ratio = config.embedding_lr_ratio if is_embedding else 1.0
        new = {"params": [], "rule": rule, "weight_decay": decay, "lr": ratio * config.lr, "lr_ratio": ratio}
        groups.setdefault((decays, by_muon, ratio), new)["params"].append(parameter)
    others = {"betas": (config.beta1, config.beta2), "eps": config.eps, "momentum": config.momentum}
    return ReproducibleOptimizer([{**group, **others} for group in groups.values()], config.lr)


def build_whole_optimizer(
    parameters: Mapping[str, nn.Parameter], config: OptimizerConfig, *, reproducible: bool = True
) -> torch.optim.Optimizer:
    """Build the same optimizer for plain torch: `step` does everything. It needs whole parameters and gradients.

    Unless it is `reproducible`, Muon is faster, and its last bits depend on the machine.
    """
    optimizer = build_optimizer(parameters.items(), config)
    if not reproducible:
        matrices = [parameter for name, parameter in parameters.items() if uses_muon(config, name, parameter.shape)]
        state = optimizer.state
        optimizer.register_step_pre_hook(lambda *_: replace_gradients_by_updates(matrices, state, config.muon_momentum))
        return optimizer
    updates = build_matrix_updates({name: one.shape for name, one in parameters.items()}, config)

    def replace_gradients(*_: object) -> None:
        for name, parameter in parameters.items():
            if name in updates and parameter.grad is not None:
                updates.take(name, parameter.grad)
        for name, update in updates.compute():
            parameters[name].grad = update

    optimizer.register_step_pre_hook(replace_gradients)
    return optimizer


def build_matrix_updates(
    shapes: Mapping[str, Sequence[int]], config: OptimizerConfig, ranks: LocalRanks | None = None, device: str = "cpu"
) -> MatrixUpdates:
    """Return what makes the updates of those parameters that Muon updates; of none with other optimizers."""
    matrices = {name: shape for name, shape in shapes.items() if uses_muon(config, name, shape)}
    return MatrixUpdates(matrices, config.muon_momentum, ranks, device)


def uses_muon(config: OptimizerConfig, name: str, shape: Sequence[int]) -> bool:
    """Whether Muon updates a parameter: the matrices of the blocks. Embedding, head and norms have AdamW."""
    return config.name == "muon" and name.startswith("layers.") and len(shape) == 2 and _is_matrix(name, shape)


def _is_matrix(name: str, shape: Sequence[int]) -> bool:
    """Whether a parameter is a matrix or a stack of them. A gain of shape [1, D] is none; an adapter of rank 1 is."""
    return sum(size > 1 for size in shape) > 1 or is_adapter(name)


def state_kinds(config: OptimizerConfig, name: str, shape: Sequence[int]) -> tuple[str, ...]:
    """Return the names of the optimizer state that exists for each element of a parameter."""
    return (MOMENTUM,) if uses_muon(config, name, shape) else _rule(config).kinds


def _rule(config: OptimizerConfig) -> UpdateRule:
    if config.name == "sgd":
        return MomentumSGD() if config.momentum > 0 else SGD()
    if config.name in OPTIMIZERS:
        return AdamW()
    raise ValueError(f"optimizer.name = {config.name!r} is unknown; use one of {', '.join(OPTIMIZERS)}.")


def set_learning_rate(optimizer: torch.optim.Optimizer, lr: float) -> None:
    """Set the learning rate of every group."""
    for group in optimizer.param_groups:
        group["lr"] = lr * group.get("lr_ratio", 1.0)
