"""What a `Shard` needs of its engine, so that simulations can pass simpler ones than `StageEngine`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Protocol

import numpy.typing as npt

from sharding.engine.interface import Engine
from sharding.plan.named_sums import LoadSigns
from sharding.plan.pairs import PairTally
from sharding.plan.steering import Steering

if TYPE_CHECKING:
    pass


Array = npt.NDArray[Any]
Arrays = tuple[Array, ...]
Key = tuple[int, int]
"""(step, index) of a microbatch."""


class EngineLoss(Protocol):
    """What the last stage computes from a training microbatch."""

    @property
    def loss(self) -> float:
        """Mean over all positions, in nats. A negative label adds 0."""

    @property
    def gradient(self) -> Arrays | None:
        """The gradient of the stage's input; None if that input is token ids."""


class ShardEngine(Engine, Protocol):
    """What a shard needs of `StageEngine`; the simulation's engine has it, too."""

    steering: Steering

    @property
    def counted(self) -> Collection[Key]:
        """Microbatches whose gradient is accumulated."""

    def forward(self, key: Key, x: Arrays, keep: bool, labels_BT: Array | None = None) -> Arrays:
        """Return the stage's output; `keep` stashes it for `backward`."""

    def backward(self, key: Key, gradient: Arrays, *, count: bool = True) -> Arrays | None:
        """Take the output's gradient; return the input's. Without `count`, nothing is accumulated."""

    def finish_weight_gradients(self, key: Key) -> None:
        """Accumulate what `backward` and `loss` have left out, so that they return earlier."""

    def loss(
        self,
        key: Key,
        x: Arrays,
        labels_BT: Array,
        weight: float,
        *,
        count: bool = True,
        columns_BTW: Array | None = None,
    ) -> EngineLoss:
        """Last stage: forward and backward of `weight` times the mean loss."""

    def evaluate(self, x: Arrays, labels_BT: Array, index: int = 0, columns_BTW: Array | None = None) -> float:
        """Last stage: return the mean loss of validation microbatch `index`."""

    def export_gradient(self, out: Array | None = None) -> Array:
        """Return a copy of this rank's part of the flat gradient; in `out`, if there is one."""

    def keep_gradient(self) -> float:
        """Return the sum of the squares of that part, which stays on the device."""

    def discard(self) -> None:
        """Forget stashes and accumulated gradients."""

    def apply(self, average: Array | None, clip_factor: float, step: int) -> None:
        """Update the parameters; without an average, by the gradient of `keep_gradient`."""

    def parameter_hash(self) -> str:
        """Return the hash of all parameters. Another thread may compute microbatches meanwhile."""

    def state_inventory(self) -> tuple[Any, ...]:
        """What `named_state` yields, without values."""

    def named_state(self, names: Collection[str] | None = None) -> Iterator[tuple[Any, Any]]:
        """Yield the state's tensors one at a time."""

    def load_named_state(self, tensors: Iterable[tuple[Any, Any]] | None) -> None:
        """Take over a state by name."""

    def load_initial_state(self) -> None:
        """Return to the state with which the engine was built."""


class CalibratingEngine(Protocol):
    """What a shard also needs of its engine in a run that calibrates its codec."""

    def export_calibration(self, out: Array | None = None) -> Array:
        """Return this rank's part of the sums that take the place of the flat gradient; a copy."""


class PairEngine(Protocol):
    """What a shard also needs of its engine for preference tuning."""

    @property
    def tally(self) -> PairTally:
        """The margins of the last loss."""

    def evaluate(self, key: Key, x: Arrays, labels_BT: Array) -> float:
        """Last stage: return the loss of a validation microbatch."""

    def score(self, key: Key, x: Arrays, labels_BT: Array) -> Arrays:
        """Last stage: count a microbatch of a step that scores, and return the scores of its sequences."""

    def count(self, key: Key) -> None:
        """Other stages: count such a microbatch."""

    def export_scores(self, out: Array | None = None) -> Array:
        """Return a copy of this rank's part of the vector that takes the place of the flat gradient."""


class RoundEngine(Protocol):
    """What a shard also needs of its engine in a run with local steps, as in DiLoCo."""

    def inner_step(self, step: int) -> float | None:
        """Update this replica's weights with what it has counted since the last inner step."""

    def forget_moments(self) -> None:
        """Let the inner optimizer begin anew."""

    def drop_activations(self, step: int) -> None:
        """Free the stashes of the microbatches up to this step."""

    def export_round(self, step: int, length: int, out: Array | None = None) -> Array:
        """Return this rank's part of the weights' change in the round, times this replica's share of it; a copy."""

    def apply_round(self, average: Array, step: int, length: int, learn: bool = True) -> None:
        """Take the outer step from the weights with which the round began."""


class BalancingEngine(Protocol):
    """What a shard also needs of its engine for a mixture whose routers have a balancing bias."""

    def move_biases(self, signs: LoadSigns, steps: int) -> None:
        """Move the biases against the loads of the commit that was just applied."""


class EvaluatingEngine(Protocol):
    """What a shard also needs of an engine that validates with other weights than it trains."""

    def evaluating(self) -> AbstractContextManager[None]:
        """Return a context in which the engine computes with its validation weights."""
