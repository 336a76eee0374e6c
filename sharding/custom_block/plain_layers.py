"""Finds the *plain* layers of a custom block: those of `tessera.nn` that it has not changed, and only calls.

Tensor parallelism and LoRA replace what is inside of such a layer. That would be wrong for one whose weights the
block reads, shares or computes with in its own way. Those stay whole on every rank, like the block's own parameters.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import nn

from sharding.block_layers import MATRICES, LayerType
from sharding.model.blocks import Attention, FeedForward


def is_unchanged(layer: Attention | FeedForward) -> bool:
    """Whether a layer computes as its class in `tessera.nn` does. An `Attention` may add to that in its `forward`."""
    base: Any = Attention if isinstance(layer, Attention) else FeedForward
    free = ("__init__", "forward") if base is Attention else ("__init__",)
    methods = [name for name, value in vars(base).items() if callable(value) and name not in free]
    if any(getattr(getattr(layer, name), "__func__", None) is not vars(base)[name] for name in methods):
        return False
    with torch.device("meta"):
        fresh = base(layer.built_from)
    return all(_is_like(getattr(layer, name), getattr(fresh, name)) for name in _inner_names(layer))


def _type_of(layer: nn.Module) -> LayerType:
    return "Attention" if isinstance(layer, Attention) else "FeedForward"


def _inner_names(layer: nn.Module) -> list[str]:
    norms = ["q_norm", "k_norm"] if isinstance(layer, Attention) else []
    return [*MATRICES[_type_of(layer)], *norms]


def _is_like(found: nn.Module | None, wanted: nn.Module | None) -> bool:
    if found is None or wanted is None:
        return found is wanted
    has_additions = (
        found._forward_hooks or found._forward_pre_hooks or found._backward_hooks or "forward" in vars(found)
    )
    return type(found) is type(wanted) and _shapes(found) == _shapes(wanted) and not has_additions


def _shapes(module: nn.Module) -> dict[str, torch.Size]:
    return {name: parameter.shape for name, parameter in module.named_parameters()}


class PlainLayers:
    """Watches one forward pass of a block, to find which layers' parameters are used only inside those layers.

    It wraps methods of the block's layers for that, and does not restore them.

    The constructor finds the candidates: unchanged layers that share no module or parameter. During the pass, the
    caller gives `note` the operands of every torch operation. Afterwards, `found` returns the candidates that remain.
    """

    def __init__(self, block: nn.Module) -> None:
        modules = list(block.modules())
        references = Counter(
            id(held) for owner in modules for held in (*owner._modules.values(), *owner._parameters.values())
        )
        self._candidates: dict[str, LayerType] = {}
        self._owners: dict[int, str] = {}
        """The id of a parameter -> the name of its layer."""
        self._inside: str | None = None
        self._reached_into: set[str] = set()
        for name, layer in block.named_modules():
            if not (isinstance(layer, Attention | FeedForward) and is_unchanged(layer)):
                continue
            inner = [module for part in _inner_names(layer) if (module := getattr(layer, part)) is not None]
            parameters = [parameter for module in inner for parameter in module.parameters()]
            if any(references[id(held)] > 1 for held in (*inner, *parameters)):
                continue
            self._candidates[name] = _type_of(layer)
            self._owners |= dict.fromkeys(map(id, parameters), name)
            method = "attend_with" if isinstance(layer, Attention) else "forward"
            setattr(layer, method, partial(self._call, name, getattr(layer, method)))

    def _call(self, name: str, method: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        self._inside = name
        try:
            return method(*arguments, **named)
        finally:
            self._inside = None

    def note(self, operands: Iterable[object]) -> None:
        """Record an operation's operands. A layer is not plain if one of its parameters is used outside of it."""
        for operand in operands:
            if (owner := self._owners.get(id(operand), self._inside)) != self._inside and owner is not None:
                self._reached_into.add(_family(owner))

    def found(self) -> dict[str, LayerType]:
        """Return the plain layers by their names, after the pass."""
        return {name: kind for name, kind in self._candidates.items() if _family(name) not in self._reached_into}


def _family(name: str) -> str:
    """Return a layer's name without its numbers, so that all experts of one list count together.

    One pass uses only some experts. What the block does to those, it will do to the others.
    """
    return re.sub(r"\d+", "", name)
