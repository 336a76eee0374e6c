"""What an engine needs of the state that the replicas of a stage have in common while they take local steps.

With local steps, each replica's weights drift away from the common ones until the round ends with an *outer step*,
which applies the replicas' average change. This file has only the interface. The extension `sharding.local_steps`
implements it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Protocol

from torch import Tensor

from sharding.config import AveragingConfig
from sharding.engine.named_state import Holding, SliceAddress, StateSlice
from sharding.engine.parameter_hash import Weights
from sharding.engine.shared_values import SharedValues
from sharding.extensions import Hook


class CommonState(Weights, Protocol):
    """The *start weights*, with which a round began, and the outer optimizer's state.

    They take the place of the trained weights and moments in hashes and in saved states. With `moments`, those of this
    replica's inner optimizer are a part of the state. With several ranks, all of them must make the same calls.
    """

    @property
    def shared(self) -> SharedValues | None:
        """The memory of the state, if other processes can read it."""

    def write_difference(self, flat: Tensor, share: float) -> None:
        """Write `share` times (start weights - own weights) into this rank's part of a flat gradient, on its device."""

    def end_round(self, average: Tensor, averaging: AveragingConfig, length: int, updates: int) -> None:
        """Take the outer step with this rank's part of the average; the run then has had this many `updates`."""

    def move_ema(self, share: float) -> None:
        """Move the moving average, if there is one, towards the start weights."""

    def ema(self, name: str) -> Tensor:
        """Return the moving average of a parameter, on the CPU. Do not write to it."""

    def restore(self) -> None:
        """Give the replica the start weights."""

    def replace_weights(self, name: str, weights: Tensor) -> None:
        """Replace a whole parameter between two rounds: here, in the moving average and in the replica."""

    def weights(self, name: str) -> Tensor:
        """Return the start weights of a parameter, on the CPU. Do not write to them."""

    def inventory(self, *, moments: bool) -> tuple[StateSlice, ...]:
        """Return the slices that `export` yields, in its order, without values."""

    def holdings(self, *, moments: bool) -> Iterator[tuple[StateSlice, Holding]]:
        """Yield each tensor of the inventory with the way in which the ranks hold it."""

    def export(self, names: Collection[str] | None, *, moments: bool) -> Iterator[tuple[StateSlice, Tensor]]:
        """Yield the tensors in `names`, or all. Do not write to them, and copy them before they change."""

    def load(self, tensors: Iterable[tuple[SliceAddress, Tensor]], *, moments: bool) -> None:
        """Replace the state, and the replica's own by it. Raises ValueError like `NamedState.load`."""

    def load_values(
        self, tensors: Iterable[tuple[SliceAddress, Tensor]], *, moments: bool, left_out: Collection[str] = ()
    ) -> None:
        """Replace the state without a collective call, and without the start weights; see `NamedState.load`."""


NEW_COMMON_STATE: Hook[Callable[..., CommonState]] = Hook("sharding", "host_common_state", "HostCommonState")
