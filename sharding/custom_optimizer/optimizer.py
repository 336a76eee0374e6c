"""Makes a user's optimizer, an ordinary `torch.optim.Optimizer`, and finds out how large its state is."""

from __future__ import annotations

import copy
import inspect
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn

from sharding.config import AveragingConfig, ModelConfig, OptimizerConfig
from sharding.custom_optimizer.equal_bits import EqualBits, InexactError, give_equal_bits
from sharding.optimizers.groups import Group, keep_built_rates, outer_groups, parameter_groups, without_names
from sharding.optimizers.modes import has_modes, takes
from sharding.optimizers.optimizer_state import ENTRIES, Choice, OptimizerState, Saved, labelled, room_for, scalars
from sharding.optimizers.packed_state import tensor_values
from sharding.parts import PartError, load_part
from sharding.plan.optimizer_traits import outer_traits, traits

CALLS_PART = "optimizer"
"""An exception whose traceback passes through this module is blamed on the user's optimizer."""
SMALL = 1 << 18
"""Up to this many elements, a parameter's state is found with real values. Larger ones are tried without memory."""
SIZING_STEPS = 2
WANTS_NAMES = ("model", "module", "named_parameters", "named_params")
"""What a constructor calls its first argument, if it does not take groups."""


def made_up(shape: Sequence[int], generator: torch.Generator, device: str = "cpu") -> Tensor:
    """Return values for a weight or a gradient."""
    return torch.empty(shape, device=device).normal_(0.0, 0.02, generator=generator)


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
    _sizes: dict[tuple[str, tuple[int, ...]], int] = field(default_factory=dict, compare=False)
    saved_attributes: tuple[str, ...] | None = None
    """See `Traits.saved_attributes`."""
    _sizes_after_steps: dict[tuple[str, tuple[int, ...]], int] = field(default_factory=dict, compare=False, init=False)

    @classmethod
    def inner(cls, config: OptimizerConfig, model: ModelConfig | None = None) -> CustomOptimizer:
        """Return the custom optimizer that `optimizer.name` names. For `model`, see `parameter_groups`."""
        if not config.lr:  # the groups' rates are relative to it, and `tessera set` may raise it later
            config = replace(config, lr=OptimizerConfig.lr)
        return cls(
            kind="optimizer",
            name=config.name,
            source_hash=config.source_hash,
            lr=config.lr,
            options=config.options,
            groups=partial(parameter_groups, config=config, model=model),
            state_kind=f"custom_inner_{traits(config).state_layout}",
            saved_attributes=traits(config).saved_attributes,
        )

    @classmethod
    def outer(cls, averaging: AveragingConfig, tables: Sequence[str] = ()) -> CustomOptimizer:
        """Return the custom optimizer that `averaging.outer_optimizer` names. `tables` is `optimizer.tables`."""
        return cls(
            kind="outer_optimizer",
            name=averaging.outer_optimizer,
            source_hash=averaging.outer_hash,
            lr=averaging.outer_lr,
            options=averaging.outer_options,
            groups=partial(outer_groups, tables=tables),
            state_kind=f"custom_outer_{outer_traits(averaging).state_layout}",
            saved_attributes=outer_traits(averaging).saved_attributes,
        )

    def __str__(self) -> str:
        return f"{self.kind.replace('_', ' ')} {self.name!r}"

    def build(self, parameters: Iterable[tuple[str, Tensor]], *, equal_bits: bool = False) -> torch.optim.Optimizer:
        """Return a new optimizer of these parameters, in its mode for training if it has one. Raises PartError.

        equal_bits: whether its steps must have the same bits on all machines.
        """
        named = list(parameters)
        optimizer: Any = self._construct(named)
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise PartError(f"The {self} must be a torch.optim.Optimizer, but is a {type(optimizer).__name__}.")
        keep_built_rates(optimizer, self.lr, {group.get("lr_ratio", 1.0) for group in self.groups(named)})
        names = {id(parameter): name for name, parameter in named}
        for group in optimizer.param_groups:
            if len(group.get("param_names", group["params"])) != len(group["params"]):  # it has divided a group
                group["param_names"] = [names.get(id(parameter), "") for parameter in group["params"]]
        if has_modes(optimizer):
            with torch.no_grad():
                cast(Any, optimizer).train()
        if equal_bits:
            give_equal_bits(optimizer)
        return optimizer

    def _construct(self, named: Sequence[tuple[str, Tensor]]) -> object:
        part = load_part(self.kind, self.name, self.source_hash)

        def call(groups: list[Group]) -> object:
            return part(groups, lr=self.lr, **copy.deepcopy(dict(self.options)))

        try:
            return call(self.groups(named))
        except Exception as error:
            with suppress(Exception):  # torch refuses a constructor that adds a group without names to those with
                return call(without_names(self.groups(named)))
            problem = f"The {self} cannot be made: {type(error).__name__}: {error}"
            if _first_argument(part) in WANTS_NAMES:
                problem += ". It gets groups, so register a function that gives it their `param_names` and `params`."
            raise PartError(problem) from error

    def choice(self, *, equal_bits: bool) -> Choice:
        """Return what says which of its attributes are saved."""
        if self.saved_attributes is None:
            return scalars(only_counts=equal_bits)
        return labelled(self.saved_attributes)

    @torch.no_grad()
    def evaluation_weights(self, name: str, weights: Tensor, saved: Saved) -> Tensor:
        """Return what `eval()` makes of a parameter with this state. Another optimizer does that, on copies of both."""

        def evaluated(context: AbstractContextManager[object]) -> Tensor:
            parameters = {name: nn.Parameter(weights.clone())}
            optimizer: Any = self.build(parameters.items())
            OptimizerState(optimizer, parameters, labelled(())).load(name, copy.deepcopy(saved))
            with context:
                optimizer.eval()
            return parameters[name].data

        try:
            return evaluated(EqualBits())  # type: ignore[no-untyped-call]
        except InexactError:  # no step goes on from these weights, so replicas need not agree on their last bits
            return evaluated(nullcontext())

    def state_size(self, name: str, shape: Sequence[int]) -> int:
        """Return the number of fp32 values of a parameter's state: as the optimizer states it, or after a few steps."""
        key = (name, tuple(shape))
        if key not in self._sizes:
            self._sizes[key] = self._state_size(*key)
        return self._sizes[key]

    def _state_size(self, name: str, shape: tuple[int, ...]) -> int:
        small = nn.Parameter(torch.ones([min(size, 2) for size in shape]))
        optimizer = self.build([(name, small)])
        group = next((group for group in optimizer.param_groups if group["params"]), {})
        stated: Any = getattr(optimizer, "state_size", None)
        if takes(stated, shape, group):
            return max(0, int(stated(torch.Size(shape), group)))
        # Steps take long, so those of one layer stand for all layers.
        key = (re.sub(r"\d+", "", name), shape)
        if key not in self._sizes_after_steps and math.prod(shape) > SMALL:
            with suppress(Exception):  # the meta device has no values to branch on; a real mistake comes again
                self._sizes_after_steps[key] = self._size_after_steps(name, shape, "meta")
        if key not in self._sizes_after_steps:
            self._sizes_after_steps[key] = self._size_after_steps(name, shape, "cpu")
        return self._sizes_after_steps[key]

    def _size_after_steps(self, name: str, shape: tuple[int, ...], device: str) -> int:
        generator = torch.Generator().manual_seed(0)
        parameters = {name: nn.Parameter(made_up(shape, generator, device))}
        optimizer = self.build(parameters.items())
        reader = OptimizerState(optimizer, parameters, labelled(self.saved_attributes or ()))
        step_with_made_up_gradients(optimizer, parameters, SIZING_STEPS, generator)
        state, changes = reader.read()[name]
        return tensor_values(state) + sum(map(room_for, changes.get(ENTRIES, ())))

    def try_steps(
        self, shapes: Mapping[str, Sequence[int]], steps: int, device: str = "cpu", *, equal_bits: bool = False
    ) -> tuple[dict[str, nn.Parameter], torch.optim.Optimizer]:
        """Return made-up parameters and their optimizer, after steps with made-up gradients that are always alike."""
        generator = torch.Generator().manual_seed(0)
        parameters = {name: nn.Parameter(made_up(shape, generator, device)) for name, shape in shapes.items()}
        optimizer = self.build(parameters.items(), equal_bits=equal_bits)
        step_with_made_up_gradients(optimizer, parameters, steps, generator)
        return parameters, optimizer


@torch.no_grad()
def step_with_made_up_gradients(
    optimizer: torch.optim.Optimizer, parameters: Mapping[str, Tensor], steps: int, generator: torch.Generator
) -> None:
    """Let an optimizer take steps, at the rates that its groups have."""
    for _ in range(steps):
        for parameter in parameters.values():
            parameter.grad = made_up(parameter.shape, generator, str(parameter.device))
        optimizer.step()


def _first_argument(part: Callable[..., object]) -> str:
    try:
        return next(iter(inspect.signature(part).parameters), "")
    except TypeError, ValueError:
        return ""
