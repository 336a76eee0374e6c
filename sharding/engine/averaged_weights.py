"""Gives validation, checkpoints and answers the EMA of the weights (`optimizer.ema`).

The engine's state has it as `optimizer.ema.<parameter>`, so snapshots and joiners get it as they get the moments.
A checkpoint has it as `model.<parameter>`, so that whatever reads a model gets it. The weights that are trained are
`optimizer.unaveraged.<parameter>` there.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import replace

from torch import Tensor

from sharding.engine.evaluation_weights import State
from sharding.engine.named_state import EMA, MODEL, StateSlice, tensor_name

UNAVERAGED = "unaveraged"


def names_in_checkpoints(parameters: Collection[str]) -> dict[str, str]:
    """Map each tensor of the state that checkpoints store under another name to that name."""
    kinds = {MODEL: UNAVERAGED, EMA: MODEL}
    return {tensor_name(own, name): tensor_name(saved, name) for own, saved in kinds.items() for name in parameters}


def saved_name(tensor: str, saved: Collection[str]) -> str:
    """Return the name of the checkpoint's tensor from which a resumed run loads `tensor`.

    Either run may be without an EMA. A new EMA begins with the checkpoint's weights.
    """
    if tensor.startswith(prefix := tensor_name(EMA, "")):
        return tensor_name(MODEL, tensor.removeprefix(prefix))
    unaveraged = tensor_name(UNAVERAGED, tensor.removeprefix(tensor_name(MODEL, "")))
    return unaveraged if unaveraged in saved else tensor


class AveragedWeights:
    """The engine's state as checkpoints have it. All calls are collective.

    Args:
        state: the engine's state.
        parameters: the names of the trained parameters.
        average: returns the whole average of a parameter, on the CPU.
    """

    def __init__(self, state: State, parameters: Collection[str], average: Callable[[str], Tensor]) -> None:
        self._state = state
        self._parameters = parameters
        self._average = average
        self._renamed = names_in_checkpoints(parameters)

    def full_parameters(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the average of every trained parameter in fp32 on the CPU, one at a time, by name."""
        return ((name, self._average(name)) for name in self._parameters)

    def state_inventory(self) -> tuple[StateSlice, ...]:
        """Return the slices that `named_state` yields, in its order, without values."""
        return tuple(map(self._as_saved, self._state.state_inventory()))

    def named_state(self, names: Collection[str] | None = None) -> Iterator[tuple[StateSlice, Tensor]]:
        """Yield the tensors in `names`, or all; see `StageEngine.named_state`."""
        if names is not None:
            own = {saved: tensor for tensor, saved in self._renamed.items()}
            names = {own.get(name, name) for name in names}
        return ((self._as_saved(piece), values) for piece, values in self._state.named_state(names))

    def _as_saved(self, piece: StateSlice) -> StateSlice:
        return replace(piece, name=self._renamed.get(piece.name, piece.name))
