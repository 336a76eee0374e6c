"""Builds the torch optimizer that every participant uses.

Each group of parameters gets a *rule*, which updates it element by element (`reproducible.py`). The *hidden* matrices
are those of the decoder blocks. With Muon, `MatrixUpdates` computes their updates first, as that needs whole matrices.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

import torch
from torch import nn

from sharding.config import ModelConfig, OptimizerConfig
from sharding.extensions import Hook
from sharding.optimizers.groups import is_hidden, parameter_groups, without_names
from sharding.optimizers.matrix_updates import MatrixUpdates
from sharding.optimizers.reproducible import SGD, AdamW, MomentumSGD, Muon, ReproducibleOptimizer, UpdateRule
from sharding.optimizers.stacked_muon import replace_gradients_by_updates
from sharding.parallel.local_ranks import LocalRanks
from sharding.plan.optimizer_traits import INNER, traits

OPTIMIZERS = tuple(INNER)
MOMENTUM = "momentum_buffer"
"""The state of a hidden matrix with Muon, which `MatrixUpdates` has."""
RULES: dict[str, Callable[[OptimizerConfig, bool], UpdateRule]] = {
    "adamw": lambda config, hidden: AdamW(),
    "sgd": lambda config, hidden: MomentumSGD() if config.momentum > 0 else SGD(),
    "muon": lambda config, hidden: Muon() if hidden else AdamW(),
}
"""The built-in optimizers: the rule for a group of parameters, by whether they are hidden matrices."""
_CUSTOM_OPTIMIZER: Hook[Callable[..., torch.optim.Optimizer]] = Hook("sharding", "optimizer_hooks", "whole_optimizer")


def build_optimizer(
    named_parameters: Iterable[tuple[str, nn.Parameter]], config: OptimizerConfig, model: ModelConfig | None = None
) -> torch.optim.Optimizer:
    """Build the optimizer that DeepSpeed partitions: AdamW (Loshchilov & Hutter, arXiv 1711.05101), SGD or Muon.

    Updates have the same bits on every device and layout (`sharding.optimizers.reproducible`), as replicas must have
    equal parameters. The learning rate set here is the peak; the caller sets each step's rate
    (`sharding.plan.lr_schedule`). With Muon, the caller puts the results of `MatrixUpdates` in the place of gradients.
    With a custom optimizer, this one only holds the master weights, and `CustomUpdates` takes the steps.
    `optimizer.groups` needs the `model`; see `parameter_groups`.

    Raises ValueError for an unknown name.
    """
    hidden_apart = traits(config).orthogonalizes
    held = [(name, parameter) for name, parameter in named_parameters if has_values(parameter)]
    groups = without_names(parameter_groups(held, config, model, hidden_apart=hidden_apart))
    others = {"betas": (config.beta1, config.beta2), "eps": config.eps, "momentum": config.momentum}
    with_rules = [{**group, **others, "rule": _rule(config, group["hidden"])} for group in groups]
    return ReproducibleOptimizer(with_rules, config.lr)


def has_values(parameter: nn.Parameter) -> bool:
    """Whether a parameter has elements, even if ZeRO 3 has partitioned them. Another rank's expert has none."""
    return bool(parameter.ds_numel if hasattr(parameter, "ds_numel") else parameter.numel())


def build_whole_optimizer(
    parameters: Mapping[str, nn.Parameter],
    config: OptimizerConfig,
    model: ModelConfig | None = None,
    *,
    reproducible: bool = True,
    is_inner: bool = False,
) -> torch.optim.Optimizer:
    """Build any optimizer for plain torch: `step` does everything. It needs whole parameters and gradients.

    Unless it is `reproducible`, Muon and custom optimizers are faster, and their last bits depend on the machine.
    A custom optimizer that takes local steps (`is_inner`) runs as it is written, as it does in a run.
    """
    if traits(config).is_custom:
        build_custom = _CUSTOM_OPTIMIZER.require(f"optimizer.name={config.name}")
        return build_custom(parameters.items(), config, model, equal_bits=reproducible and not is_inner)
    optimizer = build_optimizer(parameters.items(), config, model)
    if not reproducible:
        matrices = [parameter for name, parameter in parameters.items() if uses_muon(config, name, parameter.shape)]
        state = optimizer.state
        optimizer.register_step_pre_hook(lambda *_: replace_gradients_by_updates(matrices, state, config.muon_momentum))
        return optimizer
    updates = build_matrix_updates({name: parameter.shape for name, parameter in parameters.items()}, config)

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
    """Return the `MatrixUpdates` for the parameters that Muon updates. With another optimizer, it has none."""
    matrices = {name: shape for name, shape in shapes.items() if uses_muon(config, name, shape)}
    return MatrixUpdates(matrices, config.muon_momentum, ranks, device)


def uses_muon(config: OptimizerConfig, name: str, shape: Sequence[int]) -> bool:
    """Whether Muon updates a parameter: the matrices of the blocks. Embedding, head and norms have AdamW."""
    return traits(config).orthogonalizes and is_hidden(name, shape, config.tables)


def state_kinds(config: OptimizerConfig, name: str, shape: Sequence[int]) -> tuple[str, ...]:
    """Return the names of the optimizer state that exists for each element of a parameter. A custom one has none."""
    return (MOMENTUM,) if uses_muon(config, name, shape) else _rule(config, hidden=False).kinds


def _rule(config: OptimizerConfig, hidden: bool) -> UpdateRule:
    return SGD() if traits(config).is_custom else RULES[config.name](config, hidden)
