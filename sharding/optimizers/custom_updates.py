"""What a shard asks of the user's own optimizer. An extension supplies it.

A custom optimizer needs whole parameters, so each has an *owner*: the one local rank that steps it and keeps its state.
The *inner* optimizer takes the ordinary steps, and the *outer* one ends a round of local steps.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from torch import Tensor

from sharding.config import AveragingConfig
from sharding.extensions import Hook
from sharding.parallel.local_ranks import LocalRanks
from sharding.plan.optimizer_traits import outer_traits, traits
from sharding.sections import Sections


class CustomUpdates(Protocol):
    """Steps whole fp32 parameters, and has one vector of state for each. All local ranks must make the same calls."""

    kind: str
    """What the vectors are called in checkpoints: `optimizer.<kind>.<parameter>`."""
    names: tuple[str, ...]
    """The names of the parameters."""

    @property
    def owners(self) -> Mapping[str, int]:
        """The rank that steps each parameter."""

    @property
    def device(self) -> str:
        """The device on which the optimizer computes."""

    def step(self, weights: Callable[[str], Tensor], gradient: Callable[[str], Tensor], lr: float) -> None:
        """Take a step. Both functions return whole tensors, to which the optimizer may write."""

    def updated(self, name: str) -> Tensor:
        """Return a whole parameter after the last step."""

    def own_result(self, name: str) -> Tensor:
        """Return one of this rank's parameters after the last step, without sending it."""

    def evaluation_weights(self, name: str, weights: Tensor) -> Tensor:
        """Return what the optimizer's `eval()` makes of a whole parameter, and change nothing."""

    def state_shape(self, name: str) -> tuple[int]:
        """Return the shape of the vector with a parameter's state."""

    def state(self, name: str) -> Tensor:
        """Return the vector with a parameter's state, on the CPU."""

    def own_state(self, name: str) -> Tensor:
        """Return the vector of one of this rank's parameters, without sending it."""

    def forget(self) -> None:
        """Reset the optimizer's state."""

    def load(self, name: str, vector: Tensor) -> None:
        """Take a parameter's state, after `forget`. Raises ValueError if it is malformed."""


_INNER_UPDATES: Hook[Callable[..., CustomUpdates]] = Hook("sharding", "optimizer_hooks", "inner_updates")
_OUTER_UPDATES: Hook[Callable[..., CustomUpdates]] = Hook("sharding", "optimizer_hooks", "outer_updates")


def inner_updates(
    run: Sections, shapes: Mapping[str, Sequence[int]], ranks: LocalRanks, device: str
) -> CustomUpdates | None:
    """Return what steps the optimizer of `optimizer.name`; None if it is built in."""
    if not traits(run.optimizer).is_custom:
        return None
    return _INNER_UPDATES.require(f"optimizer.name={run.optimizer.name}")(run, shapes, ranks, device)


def outer_updates(
    averaging: AveragingConfig,
    tables: Sequence[str],
    shapes: Mapping[str, Sequence[int]],
    ranks: LocalRanks | None = None,
    device: str = "cpu",
) -> CustomUpdates | None:
    """Return what steps `averaging.outer_optimizer`; None if it is built in. `tables` is `optimizer.tables`."""
    if not outer_traits(averaging).is_custom:
        return None
    build = _OUTER_UPDATES.require(f"averaging.outer_optimizer={averaging.outer_optimizer}")
    return build(averaging, tables, shapes, ranks, device)
