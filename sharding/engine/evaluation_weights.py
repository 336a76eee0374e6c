"""Gives validation, checkpoints and answers the evaluation weights of an optimizer with modes.

An optimizer *with modes* has `train()` and `eval()`, and evaluates with other weights than it trains with.

The engine itself, and so hashes, snapshots and joiners, always has the training weights. The others are computed from
those and the optimizer's state when they are needed (`sharding.optimizers.modes`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import Protocol

from torch import Tensor

from sharding.engine.named_state import MODEL, NamedState, SliceAddress, StateSlice, tensor_name
from sharding.optimizers.custom_updates import CustomUpdates

TRAINING_WEIGHTS = "training_weights"


class State(Protocol):
    """What checkpoints read and write."""

    def state_inventory(self) -> tuple[StateSlice, ...]: ...
    def named_state(self, names: Collection[str] | None = None) -> Iterator[tuple[StateSlice, Tensor]]: ...
    def load_named_state(self, tensors: Iterable[tuple[SliceAddress, Tensor]] | None) -> None: ...


class EvaluationWeights:
    """Presents the engine's state as checkpoints have it. All calls are collective.

    In a checkpoint, `model.<parameter>` has the evaluation weights, so that whatever reads a model gets them. Right
    before that tensor comes its *twin*, `optimizer.training_weights.<parameter>`, from which a run resumes exactly.

    Args:
        state: the engine's state.
        named: has the training weights.
        updates: has the optimizer.
    """

    def __init__(self, state: State, named: NamedState, updates: CustomUpdates) -> None:
        self._state = state
        self._named = named
        self._updates = updates
        self._parameters = {tensor_name(MODEL, name): name for name in updates.names}
        # The name of each parameter's evaluation weights in a checkpoint -> that of its training weights.
        self._twins = {tensor: tensor_name(TRAINING_WEIGHTS, name) for tensor, name in self._parameters.items()}

    def full_parameters(self) -> Iterator[tuple[str, Tensor]]:
        """Yield every trained parameter in fp32 on the CPU, one at a time, by name."""
        for name in self._updates.names:
            yield name, self._updates.evaluation_weights(name, self._named.gathered(name)).cpu()

    def state_inventory(self) -> tuple[StateSlice, ...]:
        """Return the slices that `named_state` yields, in its order, without values."""
        inventory = []
        for piece in self._state.state_inventory():
            if piece.name in self._twins:
                inventory.append(replace(piece, name=self._twins[piece.name]))
            inventory.append(piece)
        return tuple(inventory)

    def named_state(self, names: Collection[str] | None = None) -> Iterator[tuple[StateSlice, Tensor]]:
        """Yield the tensors in `names`, or all; see `StageEngine.named_state`."""
        if names is None:
            names = {piece.name for piece in self.state_inventory()}
        needed = {*names, *(tensor for tensor, twin in self._twins.items() if twin in names)}
        for piece, values in self._state.named_state(needed):
            if piece.name not in self._twins:
                yield piece, values
                continue
            if self._twins[piece.name] in names:
                yield replace(piece, name=self._twins[piece.name]), values
            if piece.name in names:
                yield piece, self._updates.evaluation_weights(self._parameters[piece.name], values).cpu()

    def load_named_state(self, tensors: Iterable[tuple[SliceAddress, Tensor]] | None) -> None:
        """Replace the state by tensors in the order of `state_inventory`; see `StageEngine.load_named_state`."""
        self._state.load_named_state(None if tensors is None else self._for_training(tensors))

    def _for_training(self, tensors: Iterable[tuple[SliceAddress, Tensor]]) -> Iterator[tuple[SliceAddress, Tensor]]:
        """Yield a checkpoint's tensors, with the training weights in the place of the evaluation weights."""
        twins = set(self._twins.values())
        waiting: dict[str, Tensor] = {}
        for address, values in tensors:
            if address.name not in twins:
                yield address, waiting.pop(self._twins.get(address.name, ""), values)
            elif values.any():  # zeros stand for what a checkpoint lacks; its model then has the training weights
                waiting[address.name] = values.clone()
