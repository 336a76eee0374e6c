"""What every engine offers to its shard. Does not import torch.

The defaults are those of an engine that has one rank, and no parts of its own: a simulation's, or one that only
generates. `StageEngine` replaces all of them. `ShardEngine` in `actors/shards/engine_interface.py` adds the
calls of a training.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol

from sharding.finite import FiniteGuard
from sharding.plan.named_sums import NO_SUMS, NamedSums

if TYPE_CHECKING:
    from sharding.engine.compilation import Compilation
    from sharding.engine.exported_part import ExportedPart
    from sharding.engine.own_state import OwnState


class StateOwner(Protocol):
    """Says how a stage's state is saved and loaded. By default, one rank has it all, and no tensor is renamed."""

    own_state: OwnState | None = None
    """Saves and loads this rank's part of the state. Without it, rank 0 has the whole."""
    shared_state: Any = None
    """The memory with the state, if other processes can read it."""

    @property
    def checkpoint_state(self) -> Any:
        """The object whose `state_inventory` and `named_state` give the state as checkpoints have it."""
        return self

    @property
    def resumed_state(self) -> Any:
        """The object whose `load_named_state` loads the tensors of a checkpoint."""
        return self

    def saved_name(self, tensor: str, saved: Collection[str]) -> str:
        """Return what a tensor is called in a checkpoint that has these names."""
        return tensor


class Engine(StateOwner, Protocol):
    """The parts and measurements of an engine that a shard uses in any run."""

    device: str = "cpu"
    slower_way: str = ""
    """The end of a warning that says how a lack of memory slows this shard down; usually empty."""
    compilation: Compilation | None = None
    """Chooses between eager and compiled kernels, if the engine compiles them."""
    tests_inputs: bool = False
    """Whether it tests what it decodes with its `guard`. Otherwise the shard tests the tensors that it is given."""

    @cached_property
    def guard(self) -> FiniteGuard:
        """Notes the values of a pass that are not finite."""
        return FiniteGuard()

    @cached_property
    def checks(self) -> Any:
        """The part that computes passes again: a `TwinEngine`."""
        return self

    @cached_property
    def calibration(self) -> Any:
        """The part that calibrates the codec: a `CalibratingEngine`."""
        return self

    @cached_property
    def pairs(self) -> Any:
        """The part that tunes on preferences: a `PairEngine`."""
        return self

    @property
    def evaluation(self) -> Any:
        """The weights to validate, save and serve with, if it trains with other ones; else None."""
        return None

    def take_attention_logit(self) -> float:
        """Return the largest attention logit of the last pass; 0 if it was not measured."""
        return 0.0

    def take_sums(self) -> NamedSums:
        """Return the named sums of the last pass."""
        return NO_SUMS

    def take_exported(self) -> ExportedPart | None:
        """Hand over the device's copy of the last export, if there is one."""
        return None
