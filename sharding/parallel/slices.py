"""Which part of a whole parameter a rank holds.

Under tensor or expert parallelism, a module's parameter is a rectangular *slice* of the model's. The slices tell the
engine how to load a rank's part, and how to put gradients and states together again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from sharding.parallel.token_rows import TokenRows


@dataclass(frozen=True)
class ParameterSlice:
    """A rectangular slice of a whole tensor."""

    shape: tuple[int, ...]
    """Shape of the whole tensor."""
    offsets: tuple[int, ...]
    """Index of the slice's first element in each dimension."""
    sizes: tuple[int, ...]
    """Shape of the slice."""
    partial_gradient: bool = True
    """Whether ranks that hold the same element compute parts of its gradient, to be added. Otherwise each of them
    computes the whole gradient, as for norms."""

    @property
    def is_empty(self) -> bool:
        """Whether the rank holds nothing of the tensor, as of another rank's expert."""
        return 0 in self.sizes

    def of(self, whole: Tensor) -> Tensor:
        """Return the slice of a whole tensor; a view."""
        for dimension, (offset, size) in enumerate(zip(self.offsets, self.sizes, strict=True)):
            whole = whole.narrow(dimension, offset, size)
        return whole


def whole_tensor(shape: Sequence[int], *, partial_gradient: bool = False) -> ParameterSlice:
    """Return the slice of a parameter that all ranks hold, and use in the same way unless each has its own tokens."""
    return ParameterSlice(tuple(shape), (0,) * len(shape), tuple(shape), partial_gradient)


class SlicedWeight:
    """Mixed into modules whose `weight` is a slice."""

    weight_slice: ParameterSlice
    bias_slice: ParameterSlice | None = None
    trained_rows: TokenRows | None = None
    token_rows: nn.Parameter

    def train_rows(self, tokens: Sequence[int]) -> None:
        """Add a parameter that holds trained changes to the rows of these tokens. Only embedding and head use it."""
        if tokens:
            first = self.weight_slice.offsets[0]
            (rows, width) = self.weight_slice.sizes
            self.trained_rows = TokenRows(tokens, range(first, first + rows))
            self.token_rows = nn.Parameter(torch.zeros(len(tokens), width))

    def mark_replicated(self) -> None:
        """Say that every rank has this layer as a whole, and computes all of its gradient."""
        self.weight_slice = replace(self.weight_slice, partial_gradient=False)
        if self.bias_slice is not None:
            self.bias_slice = replace(self.bias_slice, partial_gradient=False)

    def reset_parameters(self) -> None:
        """Leave the weight as it is: `build_stage` gives it its values.

        torch would draw random ones, for which it imports its compiler: 1.2 s of CPU time in each process.
        """


def parameter_slices(module: nn.Module, *, splits_tokens: bool = False) -> dict[str, ParameterSlice]:
    """Return the slice of each parameter, by name, in the order of the parameters.

    splits_tokens: whether the ranks have different tokens between the layers.
    A module that is no `SlicedWeight` may have `held_slices`, with the slices of some of its own parameters by name.
    """
    parts = {name: part for name, part in module.named_modules() if isinstance(part, SlicedWeight)}
    sliced = {f"{name}.bias": part.bias_slice for name, part in parts.items()}
    sliced |= {f"{name}.weight": part.weight_slice for name, part in parts.items()}
    for name, part in parts.items():
        if part.trained_rows is not None:
            sliced[f"{name}.token_rows"] = whole_tensor(part.token_rows.shape, partial_gradient=True)
    for path, part in module.named_modules():
        sliced |= {f"{path}.{name}": held for name, held in vars(part).get("held_slices", {}).items()}
    return {
        name: sliced.get(name) or whole_tensor(value.shape, partial_gradient=splits_tokens)
        for name, value in module.named_parameters()
    }
