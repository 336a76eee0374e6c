"""The parameter groups that every optimizer gets, built in or custom.

Parameters with the same learning rate and weight decay share a group. A *hidden* matrix is a weight matrix of a decoder
block, which Muon may update. A *table* only has the shape of a matrix, and is treated like a vector (`tables.py`).
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from sharding.config import ModelConfig, OptimizerConfig
from sharding.pretrained.names import is_adapter
from sharding.pretrained.parameter_patterns import matches, names_of

Group = dict[str, Any]
ANY_LAYER = "layers.*."
"""How a name of `optimizer.tables` begins that belongs to a block."""


def parameter_groups(
    named_parameters: Iterable[tuple[str, Tensor]],
    config: OptimizerConfig,
    model: ModelConfig | None = None,
    *,
    hidden_apart: bool = True,
) -> list[Group]:
    """Return groups with `params`, `param_names`, `lr`, `lr_ratio`, `weight_decay` and `hidden`.

    Only matrices have weight decay. Without `decay_embeddings`, the token embedding has none either, as in OLMo 2
    (arXiv 2501.00656). The entries of `config.groups` override that.

    model: the model that has the parameters. Without it, patterns match only the given names.
    hidden_apart: whether the matrices of the blocks have groups of their own, in which `hidden` is true.
    """
    groups: dict[tuple[bool, bool, float, float], Group] = {}
    for name, parameter in named_parameters:
        is_embedding = name.startswith("embedding.")
        is_exempt = is_embedding and not config.decay_embeddings
        decays = _is_matrix(name, parameter.shape, config.tables) and not is_exempt
        hidden = hidden_apart and is_hidden(name, parameter.shape, config.tables)
        decay = config.weight_decay if decays else 0.0
        ratio = config.embedding_lr_ratio if is_embedding else 1.0
        for entry in config.groups:
            if any(matches(entry.match, known) for known in names_of(model, name)):
                decay = decay if entry.weight_decay is None else entry.weight_decay
                ratio = ratio if entry.lr_ratio is None else entry.lr_ratio
        new = {"params": [], "hidden": hidden, "weight_decay": decay, "lr": ratio * config.lr, "lr_ratio": ratio}
        _add(groups.setdefault((decays, hidden, ratio, decay), new), name, parameter)
    return list(groups.values())


def outer_groups(named_parameters: Iterable[tuple[str, Tensor]], tables: Collection[str] = ()) -> list[Group]:
    """Return the groups of an outer optimizer, with `params`, `param_names` and `hidden`; see `optimizer.tables`."""
    groups: dict[bool, Group] = {}
    for name, parameter in named_parameters:
        hidden = is_hidden(name, parameter.shape, tables)
        _add(groups.setdefault(hidden, {"params": [], "hidden": hidden}), name, parameter)
    return list(groups.values())


def _add(group: Group, name: str, parameter: Tensor) -> None:
    group["params"].append(parameter)
    group.setdefault("param_names", []).append(name)


def without_names(groups: Iterable[Group]) -> list[Group]:
    """Return the groups without `param_names`."""
    return [{key: value for key, value in group.items() if key != "param_names"} for group in groups]


def is_hidden(name: str, shape: Sequence[int], tables: Collection[str]) -> bool:
    """Whether a parameter is a matrix of a decoder block, unlike embedding, head, norms and `optimizer.tables`."""
    return name.startswith("layers.") and len(shape) == 2 and _is_matrix(name, shape, tables)


def has_matrix_shape(shape: Sequence[int]) -> bool:
    """Whether this is the shape of a matrix or of a stack of them. That of a gain [1, D] is none."""
    return sum(size > 1 for size in shape) > 1


def _is_matrix(name: str, shape: Sequence[int], tables: Collection[str]) -> bool:
    """Whether a parameter is a weight matrix or a stack of them, as an adapter of rank 1 also is."""
    is_table = re.sub(r"^(layers|boundaries)\.\d+\.", r"\1.*.", name) in tables
    return (has_matrix_shape(shape) and not is_table) or is_adapter(name)


def keep_built_rates(optimizer: torch.optim.Optimizer, lr: float, given_ratios: Collection[float]) -> None:
    """Let `set_learning_rate` scale the rate with which each group of a new custom optimizer was built.

    Args:
        optimizer: as its constructor has left it.
        lr: the rate that the constructor has got, above 0.
        given_ratios: the `lr_ratio` of the groups that it has got. With another one, it has stated its own factor.
    """
    for group in optimizer.param_groups:
        ratio = group.get("lr_ratio", 1.0)
        is_stated = "lr_ratio" in group and ratio not in given_ratios
        built = group.get("lr")
        if built is not None and not is_stated and float(built) != ratio * lr:
            group["lr_ratio"] = float(built) / lr


def set_learning_rate(optimizer: torch.optim.Optimizer, lr: float) -> None:
    """Set the learning rate of every group, to its `lr_ratio` times `lr`."""
    for group in optimizer.param_groups:
        group["lr"] = lr * group.get("lr_ratio", 1.0)
