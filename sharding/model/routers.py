"""Finds the routers of a mixture of experts by their names, and declares the interface that balances their load."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Protocol

from torch import Tensor, nn

from sharding.model.named_sums import PassSums
from sharding.plan.named_sums import LoadSigns

ROUTER_CLASS = re.compile(r"(Router|TopKGating|Mo[eE]Gate)$")


def routers(layer: nn.Module) -> Iterator[str]:
    """Yield the paths of the modules that choose a layer's experts, each before those inside of it."""
    for name, module in layer.named_modules():
        parent, _, own = name.rpartition(".")
        is_beside_experts = hasattr(layer.get_submodule(parent), "experts")
        if ROUTER_CLASS.search(type(module).__name__) or (is_beside_experts and own.startswith(("gate", "router"))):
            yield name


class LoadBalance(Protocol):
    """Evens out how many tokens choose each expert."""

    def add_to(self, sums: PassSums) -> None:
        """Add the loads and the auxiliary loss of the forward pass that has just ended. A collective call."""

    def moved_biases(self, signs: LoadSigns, steps: int, read: Callable[[str], Tensor]) -> Iterator[tuple[str, Tensor]]:
        """Yield the name and the new value of each router's bias, after a commit of this many steps."""
