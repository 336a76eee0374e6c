"""The parameter groups that every optimizer gets, built in or custom."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from sharding.config import OptimizerConfig
from sharding.pretrained.names import is_adapter

Group = dict[str, Any]


def parameter_groups(
    named_parameters: Iterable[tuple[str, Tensor]], config: OptimizerConfig, *, hidden_apart: bool = True
) -> list[Group]:
    """Return groups with `params`, `lr`, `lr_ratio`, `weight_decay` and `hidden`. Only matrices have weight decay.

    Without `decay_embeddings`, the token embedding has none either, as in OLMo 2 (arXiv 2501.00656).

    hidden_apart: whether the matrices of the blocks have groups of their own, in which `hidden` is true.
    """
    groups: dict[tuple[bool, bool, float], Group] = {}
    for name, parameter in named_parameters:
        is_embedding = name.startswith("embedding.")
        is_exempt = is_embedding and not config.decay_embeddings
        decays = _is_matrix(name, parameter.shape) and not is_exempt
        hidden = hidden_apart and is_hidden(name, parameter.shape)
        decay = config.weight_decay if decays else 0.0
        ratio = config.embedding_lr_ratio if is_embedding else 1.0
        new = {"params": [], "hidden": hidden, "weight_decay": decay, "lr": ratio * config.lr, "lr_ratio": ratio}
        groups.setdefault((decays, hidden, ratio), new)["params"].append(parameter)
    return list(groups.values())


def outer_groups(named_parameters: Iterable[tuple[str, Tensor]]) -> list[Group]:
    """Return the groups of an outer optimizer, with `params` and `hidden`."""
    groups: dict[bool, Group] = {}
    for name, parameter in named_parameters:
        hidden = is_hidden(name, parameter.shape)
        groups.setdefault(hidden, {"params": [], "hidden": hidden})["params"].append(parameter)
    return list(groups.values())


def is_hidden(name: str, shape: Sequence[int]) -> bool:
    """Whether a parameter is a matrix of a decoder block, unlike embedding, head and norms."""
    return name.startswith("layers.") and len(shape) == 2 and _is_matrix(name, shape)


def _is_matrix(name: str, shape: Sequence[int]) -> bool:
    """Whether a parameter is a matrix or a stack of them. A gain of shape [1, D] is none; an adapter of rank 1 is."""
    return sum(size > 1 for size in shape) > 1 or is_adapter(name)


def set_learning_rate(optimizer: torch.optim.Optimizer, lr: float) -> None:
    """Set the learning rate of every group."""
    for group in optimizer.param_groups:
        group["lr"] = lr * group.get("lr_ratio", 1.0)
