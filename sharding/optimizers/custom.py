"""Makes a user's optimizer, an ordinary `torch.optim.Optimizer`, and finds out how large its state is."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from sharding.config import AveragingConfig, OptimizerConfig
from sharding.optimizers.equal_bits import give_equal_bits
from sharding.optimizers.groups import Group, is_hidden, outer_groups, parameter_groups
from sharding.optimizers.packed_state import tensor_values
from sharding.parts import PartError, load_part
from sharding.plan.optimizer_traits import outer_traits, traits

SMALL = 1 << 18
"""Up to this many elements, a parameter's state is found with real values. Larger ones are tried without memory."""
SIZING_STEPS = 2


@dataclass(frozen=True)
class CustomOptimizer:
    """A registered class or function, with the settings that it is called with."""

    kind: str
    name: str
    source_hash: str
    lr: float
    options: Mapping[str, Any]
    groups: Callable[[Iterable[tuple[str, Tensor]]], list[Group]]
    state_kind: str
    """What the tensors of its state are called in checkpoints: `optimizer.<state_kind>.<parameter>`."""
    _sizes: dict[tuple[bool, str, tuple[int, ...]], int] = field(default_factory=dict, compare=False)

    @classmethod
    def inner(cls, config: OptimizerConfig) -> CustomOptimizer:
        """Return that of `optimizer.name`."""
        groups = partial(parameter_groups, config=config)
        state_kind = f"custom_inner_{traits(config).state_layout}"
        return cls("optimizer", config.name, config.source_hash, config.lr, config.options, groups, state_kind)

    @classmethod
    def outer(cls, averaging: AveragingConfig) -> CustomOptimizer:
        """Return that of `averaging.outer_optimizer`."""
        return cls(
            kind="outer_optimizer",
            name=averaging.outer_optimizer,
            source_hash=averaging.outer_hash,
            lr=averaging.outer_lr,
            options=averaging.outer_options,
            groups=outer_groups,
            state_kind=f"custom_outer_{outer_traits(averaging).state_layout}",
        )

    def __str__(self) -> str:
        return f"{self.kind.replace('_', ' ')} {self.name!r}"

    def build(self, parameters: Iterable[tuple[str, Tensor]], *, equal_bits: bool = False) -> torch.optim.Optimizer:
        """Return a new optimizer of these parameters. Raises PartError.

        equal_bits: whether its steps must have the same bits on all machines.
        """
        part = load_part(self.kind, self.name, self.source_hash)
        try:
            optimizer = part(self.groups(parameters), lr=self.lr, **copy.deepcopy(dict(self.options)))
        except Exception as error:
            raise PartError(f"The {self} cannot be made: {type(error).__name__}: {error}") from error
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise PartError(f"The {self} must be a torch.optim.Optimizer, but is a {type(optimizer).__name__}.")
        if equal_bits:
            give_equal_bits(optimizer)
        return optimizer

    def state_size(self, name: str, shape: Sequence[int]) -> int:
        """Return the number of fp32 values of a parameter's state: as the optimizer states it, or after a few steps."""
        key = (is_hidden(name, shape), name.partition(".")[0], tuple(shape))
        if key not in self._sizes:
            self._sizes[key] = self._state_size(name, tuple(shape))
        return self._sizes[key]

    def _state_size(self, name: str, shape: tuple[int, ...]) -> int:
        small = nn.Parameter(torch.ones([min(size, 2) for size in shape]))
        optimizer = self.build([(name, small)])
        if stated := getattr(optimizer, "state_size", None):
            group = next(group for group in optimizer.param_groups if group["params"])
            return max(0, int(stated(torch.Size(shape), group)))
        if math.prod(shape) > SMALL:
            with suppress(Exception):  # the meta device has no values to branch on; a real mistake comes again
                return self._size_after_steps(name, shape, "meta")
        return self._size_after_steps(name, shape, "cpu")

    def _size_after_steps(self, name: str, shape: tuple[int, ...], device: str) -> int:
        parameters, optimizer = self.try_steps({name: shape}, SIZING_STEPS, device)
        return tensor_values(optimizer.state.get(parameters[name], {}))

    def try_steps(
        self, shapes: Mapping[str, Sequence[int]], steps: int, device: str = "cpu", *, equal_bits: bool = False
    ) -> tuple[dict[str, nn.Parameter], torch.optim.Optimizer]:
        """Return made-up parameters and their optimizer, after steps with made-up gradients that are always alike."""
        generator = torch.Generator().manual_seed(0)

        def drawn(shape: Sequence[int]) -> Tensor:
            return torch.empty(shape, device=device).normal_(0.0, 0.02, generator=generator)

        parameters = {name: nn.Parameter(drawn(shape)) for name, shape in shapes.items()}
        optimizer = self.build(parameters.items(), equal_bits=equal_bits)
        for _ in range(steps):
            for parameter in parameters.values():
                parameter.grad = drawn(parameter.shape)
            optimizer.step()
        return parameters, optimizer
