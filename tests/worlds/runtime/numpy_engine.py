"""A stage of the small NumPy model with the interface of `StageEngine`. Imports torch only for saved states."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from actors.interface.spec import ParticipantSpec
from checkpoint.format.slices import TensorSlice
from sharding.engine.interface import Engine
from sharding.plan.pairs import PassId
from sharding.plan.rounds import outer_rule, stage_clip_factor
from tests.worlds.runtime.frozen_model import frozen_digest
from tests.worlds.runtime.numpy_model import (
    Pass,
    Values,
    backward,
    cross_entropy,
    flatten,
    forward,
    initial_values,
    parameter_shapes,
    sequence_scores,
    sgd,
)
from tests.worlds.runtime.numpy_pairs import NumpyPairs

if TYPE_CHECKING:
    from sharding.engine.named_state import SliceAddress

Array = npt.NDArray[Any]
Arrays = tuple[Array, ...]
Key = tuple[int, int]
LEADS = "optimizer.reference.head.0"
ROUNDING = 1e-7
"""Relative difference between two computations of one gradient, as between different devices."""


class NumpyLoss(NamedTuple):
    """What the last stage computes from a training microbatch."""

    loss: float
    gradient: Arrays


class NumpyEngine(Engine):
    """One stage with SGD and momentum; computes in float32.

    Args:
        spec: the participant, with its stage.
        seed: of the rounding differences, so that replicas do not get equal bits by accident.
    """

    def __init__(self, spec: ParticipantSpec, seed: int) -> None:
        self.spec = spec
        self.stage = spec.stage
        self.steering = spec.steering
        self._rng = np.random.default_rng(seed)
        self._values: Values = initial_values(spec.model, spec.stage, spec.train.seed)
        self._momenta: Values = {name: np.zeros_like(value) for name, value in self._values.items()}
        self._start = dict(self._values)
        """The parameters of the commit. Inner steps replace the arrays of `_values`, and do not write to them."""
        self.outer_momenta = dict(self._momenta)
        self._names = list(self._values)
        self._stash: dict[Key, Pass] = {}
        self.commit = 0
        """Commit of the parameters."""
        self.measures = False
        self.received_size = -1.0
        self.received_turn = -1.0
        self.distort: Callable[[Array, bool], Array] | None = None
        self.part_factor = 1.0
        """Fault injection: the replica says that it has moved this many times as far in a round."""
        self.pairs: NumpyPairs = NumpyPairs(spec, self.copy_weights, lambda key: self.counted.add(key))
        self._frozen = frozen_digest(spec.model, spec.stage)
        self.discard()

    # One microbatch

    def forward(self, key: Key, x: Arrays, keep: bool, labels_BT: Array | None = None) -> Arrays:
        """The stage's output, [B, T, D]; `keep` stashes it for `backward`."""
        done = forward(self._values, self.stage, x[0])
        if keep:
            self._stash[key] = done
        self._measure(x[0])
        return self._leaving(done.hidden[-1], False)

    def backward(self, key: Key, gradient: Arrays, *, count: bool = True) -> Arrays:
        """The input's gradient, none on stage 0. Counts a key once in a step."""
        self._measure(gradient[0])
        gradients, g_in = backward(self._values, self.stage, self._stash.pop(key), gradient[0])
        return self.accumulate(key, gradients, g_in) if count else self._passed_back(g_in)

    def finish_weight_gradients(self, key: Key) -> None:
        """Nothing is left to do after `backward` and `loss`."""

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
        """Last stage: mean loss, and the input's gradient of `weight` times it. Counts a key once in a step."""
        self._measure(x[0])
        done = forward(self._values, self.stage, x[0])
        loss, g_head, g_BTD = self._loss(key, done, labels_BT)
        gradients, g_in = backward(self._values, self.stage, done, g_BTD * weight)
        gradients = {**gradients, "head": g_head * weight}
        return NumpyLoss(loss, self.accumulate(key, gradients, g_in) if count else self._passed_back(g_in))

    def _loss(self, key: Key, done: Pass, labels_BT: Array) -> tuple[float, Array, Array]:
        if self.spec.train.has_pairs:
            return self.pairs.loss(PassId(*key), self._values, done.hidden[-1], labels_BT)
        return cross_entropy(self._values, done.hidden[-1], labels_BT)

    def evaluate(self, x: Arrays, labels_BT: Array, index: int = 0, columns_BTW: Array | None = None) -> float:
        """Last stage: mean loss; nothing is kept."""
        done = forward(self._values, self.stage, x[0])
        return cross_entropy(self._values, done.hidden[-1], labels_BT)[0]

    def accumulate(self, key: Key, gradients: Values, g_in: Array) -> Arrays:
        """Add the gradients of a microbatch, once in a step; returns the input's gradient, none on stage 0."""
        if key not in self.counted:
            self.counted.add(key)
            self._open += 1
            flat = flatten(gradients, self._names)
            noise = self._rng.normal(size=flat.shape).astype(np.float32) * np.float32(ROUNDING)
            self._accumulated += flat * (1 + noise)
        return self._passed_back(g_in)

    def _passed_back(self, g_in: Array) -> Arrays:
        return () if self.stage.embedding else self._leaving(g_in, True)

    def _measure(self, received: Array) -> None:
        if self.measures:
            self.received_size = float(np.sqrt(np.square(received).mean())) if received.ndim == 3 else -1.0

    def _leaving(self, values: Array, is_gradient: bool) -> Arrays:
        values = values.astype(np.float32)
        return (values if self.distort is None else self.distort(values, is_gradient),)

    # Another replica's microbatch; see `TwinEngine`

    def recompute(
        self,
        step: int,
        x: Arrays,
        labels_BT: Array,
        backward: tuple[Arrays, Arrays] | float | None,
        perturb: Callable[[Array], Array] | None = None,
        index: int = 0,
        columns_BTW: Array | None = None,
    ) -> tuple[Arrays, Arrays]:
        """The stage's output and its input's gradient; nothing is counted or kept."""
        change = perturb or (lambda values: values)
        done = forward(self._values, self.stage, x[0] if self.stage.embedding else change(x[0]))
        sent = () if self.stage.head else self._leaving(change(done.hidden[-1]), False)
        if backward is None or self.stage.embedding:
            return sent, ()
        if self.spec.codec_steps.scores(step):
            return sent, (sequence_scores(self._values, change(done.hidden[-1]), labels_BT),) if self.stage.head else ()
        if isinstance(backward, float):
            return sent, self._returned(done, self._loss((step, index), done, labels_BT)[2] * backward, change)
        return sent, self._returned(done, backward[1][0], change)

    def _returned(self, done: Pass, g_BTD: Array, change: Callable[[Array], Array]) -> Arrays:
        return self._leaving(change(backward(self._values, self.stage, done, g_BTD)[1]), True)

    def values_of(self, step: int, message: Arrays, labels_BT: Array, *, is_gradient: bool) -> Array:
        """Messages are dense. Scores count as sequences of one token."""
        return message[0] if message[0].ndim > 1 else message[0][:, None, None]

    def copy_weights(self) -> Values:
        """The weights that this replica computes with."""
        return dict(self._values)

    @contextmanager
    def using_weights(self, weights: Values | None = None) -> Iterator[None]:
        """Compute with other weights meanwhile; by default with those of the commit."""
        own = self._values
        self._values = weights or self._start
        try:
            yield
        finally:
            self._values = own

    # One step

    @property
    def gradient_length(self) -> int:
        """The number of elements of the flat gradient."""
        return len(self.export_gradient())

    def export_gradient(self, out: Array | None = None) -> Array:
        """The accumulated gradient, a copy."""
        return np.multiply(self._accumulated, np.float32(1), out=out)

    def keep_gradient(self) -> float:
        """The sum of its squares."""
        return float(np.square(self._accumulated, dtype=np.float64).sum())

    def discard(self) -> None:
        """Reset stashes and accumulated gradients, and return to the parameters of the commit."""
        self._values = dict(self._start)
        # The real engine forgets all moments of a discarded round. Here that matters only if they are spoilt.
        self._momenta = {name: np.nan_to_num(one, posinf=0, neginf=0) for name, one in self._momenta.items()}
        self._open = 0
        self._stash.clear()
        self.pairs.clear()
        self.counted: set[Key] = set()
        self._accumulated = np.zeros(self.parameters_count, np.float32)

    def apply(self, average: Array | None, clip_factor: float, step: int) -> None:
        """Update the parameters; without an average, by the accumulated gradient."""
        spec = self.spec
        average = self._accumulated if average is None else average
        if spec.codec_steps.scores(step):
            self.pairs.apply(average, step)
        else:
            self._update(average.astype(np.float32) * np.float32(clip_factor), step)
        self._start = dict(self._values)
        self.commit = step + 1
        self.discard()

    def _update(self, gradient: Array, step: int) -> None:
        settings = self.steering.at(step)
        updates = step - self.spec.train.scoring_length
        sgd(self._values, self._momenta, self._split(gradient), settings.optimizer, updates, settings.train.steps)

    # One round of local steps

    def inner_step(self, step: int) -> float | None:
        """Update this replica's weights with the mean of what was counted since the last time; return its norm."""
        spec = self.spec
        if not self._open:
            return None
        gradient = self._accumulated * np.float32(self.steering.at(step).train.num_microbatches / self._open)
        norm = float(np.linalg.norm(gradient))
        if not math.isfinite(norm):
            return norm
        factor = stage_clip_factor(norm, self.steering.at(step).optimizer.max_grad_norm, spec.layout.stages)
        self._update(gradient * factor, step)
        self._accumulated = np.zeros_like(gradient)
        self._open = 0
        return norm

    def forget_moments(self) -> None:
        """Let the inner optimizer begin anew."""
        self._momenta = {name: np.zeros_like(momentum) for name, momentum in self._momenta.items()}

    def drop_activations(self, step: int) -> None:
        """Free the stashes of the microbatches up to this step."""
        self._stash = {key: stashed for key, stashed in self._stash.items() if key[0] > step}

    def moved(self) -> Values:
        """The weights with which the round began, less those of this replica."""
        return {name: (self._start[name] - self._values[name]) * self.part_factor for name in self._names}

    def export_round(self, step: int, length: int, out: Array | None = None) -> Array:
        """How far this replica has moved, times its share of the round's microbatches."""
        norm = self.inner_step(step + length - 1)
        share = len(self.counted) / (self.steering.at(step).train.num_microbatches * length)
        if not math.isfinite(norm or 0.0):
            share = math.nan
        return np.multiply(flatten(self.moved(), self._names), np.float32(share), out=out)

    def apply_round(self, average: Array, step: int, length: int, learn: bool = True) -> None:
        """Take the outer Nesterov step."""
        rate, momentum = map(np.float32, outer_rule(self.steering.at(step).averaging, length))
        for name, difference in self._split(average).items():
            self.outer_momenta[name] = momentum * self.outer_momenta[name] + difference
            self._start[name] = self._start[name] - rate * (difference + momentum * self.outer_momenta[name])
        self.commit = step + length
        self.discard()

    # Its state

    @property
    def parameters_count(self) -> int:
        """Elements of the gradient."""
        return sum(value.size for value in self._values.values())

    def _split(self, flat: Array) -> Values:
        values: Values = {}
        place = 0
        for name, shape in parameter_shapes(self.spec.model, self.stage).items():
            size = shape[0] * shape[1]
            values[name] = flat[place : place + size].reshape(shape).astype(np.float32)
            place += size
        return values

    def values(self) -> Values:
        """The parameters of the commit by name."""
        return dict(self._start)

    def parameter_hash(self) -> str:
        """Hash of all parameters."""
        return hashlib.blake2b(flatten(self._start, self._names).tobytes() + self._frozen, digest_size=16).hexdigest()

    def state_inventory(self) -> tuple[TensorSlice, ...]:
        """The slices that `named_state` yields, without values."""
        return tuple(box for box, _ in self._named())

    def named_state(self, names: Collection[str] | None = None) -> Iterator[tuple[TensorSlice, Any]]:
        """Yield the state's tensors one at a time."""
        import torch

        for box, value in self._named():
            if names is None or box.name in names:
                yield box, torch.from_numpy(np.array(value, np.float32))

    @property
    def _shared_momenta(self) -> tuple[str, Values]:
        """Name and values of those that are equal on all replicas."""
        is_local = self.spec.averaging.has_local_steps
        return ("outer_momentum", self.outer_momenta) if is_local else ("momentum", self._momenta)

    def _named(self) -> Iterator[tuple[TensorSlice, Array]]:
        kind, momenta = self._shared_momenta
        for name, value in self._start.items():
            shape = value.shape
            yield TensorSlice(f"model.{name}", "float32", shape, (0, 0), shape), value
            yield TensorSlice(f"optimizer.{kind}.{name}", "float32", shape, (0, 0), shape), momenta[name]
            yield TensorSlice(f"optimizer.step.{name}", "float32", (), (), ()), np.array(self.commit)
        if self.spec.train.has_pairs and self.stage.head:
            leads = self.pairs.leads
            yield TensorSlice(LEADS, "float32", leads.shape, (0,), leads.shape), leads

    def load_initial_state(self) -> None:
        """Return to the state with which the engine was built."""
        self.discard()
        self._values = initial_values(self.spec.model, self.stage, self.spec.train.seed)
        self._start = dict(self._values)
        self._momenta = {name: np.zeros_like(value) for name, value in self._values.items()}
        self.outer_momenta = dict(self._momenta)
        self.pairs.leads[:] = 0
        self.commit = 0

    def load_named_state(self, tensors: Iterable[tuple[SliceAddress, Any]] | None) -> None:
        """Replace the state by one from any layout. Raises ValueError when tensors are missing."""
        self.discard()
        given = {box.name: np.asarray(values.numpy(), np.float32) for box, values in tensors or ()}
        if missing := {box.name for box in self.state_inventory()} - given.keys():
            raise ValueError(f"the state lacks {sorted(missing)[0]}")
        self._values = {name: given[f"model.{name}"] for name in self._names}
        self._start = dict(self._values)
        kind, momenta = self._shared_momenta
        momenta |= {name: given[f"optimizer.{kind}.{name}"] for name in self._names}
        self.pairs.leads[:] = given.get(LEADS, 0)
        self.commit = int(given[f"optimizer.step.{self._names[0]}"])
