"""A stage that computes nothing, but whose messages and averages have the sizes that the config gives them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np

from actors.interface.spec import ParticipantSpec
from actors.steps.shared.arrays import digest
from checkpoint.format.slices import TensorSlice
from sharding.codecs.formats import Direction, message_format
from sharding.codecs.gradient_layout import gradient_layout
from sharding.codecs.learning_steps import collects_sums
from sharding.engine.interface import Engine
from tests.worlds.runtime.numpy_engine import Array, Arrays, Key, NumpyLoss


class SizedEngine(Engine):
    """Implements `ShardEngine` and `RoundEngine` for runs without joins. Its hash is that of the last average."""

    def __init__(self, spec: ParticipantSpec, seed: int) -> None:
        self._spec = spec
        self._layout = gradient_layout(spec.model, spec.stage, spec.codec)
        self._rng = np.random.default_rng(seed)
        self._hash = "initial"
        self.parameters_count = self._layout.length
        self.counted: set[Key] = set()
        self.measures = False
        self.received_size = -1.0
        self.received_turn = -1.0

    def forward(self, key: Key, x: Arrays, keep: bool, labels_BT: Array | None = None) -> Arrays:
        """Return an activation's message."""
        return self._message(self._spec.stage.index, Direction.FORWARD)

    def backward(self, key: Key, gradient: Arrays, *, count: bool = True) -> Arrays:
        """Count a microbatch; return a gradient's message, none on stage 0."""
        if count:
            self.counted.add(key)
        stage = self._spec.stage
        return () if stage.embedding else self._message(stage.index - 1, Direction.BACKWARD)

    def _message(self, boundary: int, way: Direction) -> Arrays:
        spec = self._spec
        shape = (spec.train.microbatch_size, spec.train.seq_len, spec.model.hidden_size)
        arrays = message_format(spec.codec.at(boundary), spec.model, way).arrays(shape)
        return tuple(np.zeros(array.shape, array.dtype) for array in arrays)

    def finish_weight_gradients(self, key: Key) -> None:
        """Do nothing."""

    def loss(
        self,
        key: Key,
        x: Arrays,
        labels_BT: Array,
        weight: float,
        *,
        count: bool = True,
        columns_BTW: Array | None = None,
    ) -> NumpyLoss:
        """Return a loss of 1, and what `backward` does."""
        return NumpyLoss(1.0, self.backward(key, (), count=count))

    def evaluate(self, x: Arrays, labels_BT: Array, index: int = 0, columns_BTW: Array | None = None) -> float:
        """Return a loss of 1."""
        return 1.0

    def recompute(
        self, step: int, x: Arrays, labels_BT: Array, backward: Any, perturb: Any = None, index: int = 0
    ) -> tuple[Arrays, Arrays]:
        """Return no messages, so that a twin finds no difference."""
        return (), ()

    def using_weights(self) -> AbstractContextManager[None]:
        """There are none."""
        return nullcontext()

    def inner_step(self, step: int) -> None:
        """Do nothing."""

    @property
    def gradient_length(self) -> int:
        """The number of elements of the flat gradient."""
        return len(self.export_gradient())

    def export_gradient(self, out: Array | None = None) -> Array:
        """Return random values. The codecs' sums are zero unless a step has collected them."""
        values = self._rng.random(self._layout.length, np.float32, out)
        if not any(collects_sums(self._spec.averaging, step) for step, _ in self.counted):
            values[self._layout.parameters :] = 0
        values *= len(self.counted)  # as parts are judged by their size
        return values

    def keep_gradient(self) -> float:
        """Return a sum of squares. A single replica exports no gradient."""
        return 1.0

    def export_round(self, step: int, length: int, out: Array | None = None) -> Array:
        """Return the same."""
        return self.export_gradient(out)

    def discard(self) -> None:
        """Forget what was counted."""
        self.counted.clear()

    def apply(self, average: Array | None, clip_factor: float, step: int) -> None:
        """Keep the average's hash."""
        self._hash = str(step) if average is None else digest(average).hex()
        self.discard()

    def apply_round(self, average: Array, step: int, length: int, learn: bool = True) -> None:
        """Do the same."""
        self.apply(average, 1.0, step)

    def parameter_hash(self) -> str:
        """Return the hash of the last average."""
        return self._hash

    def state_inventory(self) -> tuple[TensorSlice, ...]:
        """Return nothing."""
        return ()

    def named_state(self, names: Collection[str] | None = None) -> Iterator[tuple[Any, Any]]:
        """Yield nothing."""
        return iter(())

    def load_named_state(self, tensors: Iterable[tuple[Any, Any]] | None) -> None:
        """Raise ValueError."""
        raise ValueError("this engine has no state")
