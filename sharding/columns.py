"""The user's numeric columns, and which of them a custom loss asks for. Does not import torch.

A *column* is an extra field of the training data, such as a weight for each token. A loss asks for one by having a
parameter of that name.

All columns of a microbatch travel beside its labels as one int32 array [B, T, W], in which floats are their float32
bits. A value belongs to the token that is predicted, as a label does. A row's value is repeated for each of its tokens.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from sharding.parts import load_part
from sharding.train_config import TrainConfig

LOGITS = "logits"
LABELS = "labels"
LOGPROBS = "logprobs"
ROW_LENGTHS = "row_lengths"
COMPUTED = (LOGITS, LABELS, LOGPROBS, ROW_LENGTHS)
"""The arguments of a loss that are no columns."""
_FOR_LABELS = re.compile(
    r"(?i)(\w+_)?(labels?|lbls?|targets?|tgts?|ids?|tokens?|gold|truth|true|gt|class(es)?|indices|idx|answers?"
    r"|expected|actual|correct|ys?|t)(_[a-z]{1,2})?|_\w*"
)
"""What people call the labels, perhaps with a suffix for their shape."""


@dataclass(frozen=True)
class Column:
    """The type of a column. In `train.columns` it is written as `weight:float32` or `top_ids:int32[8]`."""

    name: str
    is_integer: bool = False
    width: int = 0
    """The length of each token's list of numbers; 0 if a token has a single number."""

    def __str__(self) -> str:
        written = f"{self.name}:{self.dtype}"
        return f"{written}[{self.width}]" if self.width else written

    @classmethod
    def parse(cls, written: str) -> Column:
        """Return the column that `str` has written. Raises ValueError."""
        parts = re.fullmatch(r"(\w+):(int|float)32(?:\[([1-9]\d{0,5})\])?", written)
        if parts is None:
            raise ValueError(f"{written!r} in train.columns is no name with a type, such as weight:float32.")
        return cls(parts[1], parts[2] == "int", int(parts[3] or 0))

    @property
    def dtype(self) -> str:
        """The type of its numbers."""
        return "int32" if self.is_integer else "float32"

    @property
    def size(self) -> int:
        """The numbers of each token."""
        return self.width or 1


def columns_of(train: TrainConfig) -> tuple[Column, ...]:
    """Return the columns that travel with a run's microbatches."""
    return tuple(map(Column.parse, train.columns))


def packed_width(columns: Sequence[Column]) -> int:
    """Return W, the numbers that all columns have for each token."""
    return sum(column.size for column in columns)


def places(columns: Sequence[Column]) -> Iterator[tuple[Column, slice]]:
    """Yield each column with its place in the last dimension of the packed array."""
    start = 0
    for column in columns:
        yield column, slice(start, start + column.size)
        start += column.size


def packed(columns: Sequence[Column], values: Mapping[str, npt.ArrayLike]) -> npt.NDArray[np.int32]:
    """Return the array [..., W] of these values, each of which has the shape [...] or [..., width]."""
    planes = []
    for column in columns:
        bits = np.asarray(values[column.name], column.dtype).view(np.int32)
        planes.append(bits if column.width else bits[..., None])
    return np.concatenate(planes, axis=-1)


def are_finite(columns: Sequence[Column], values: npt.NDArray[np.int32]) -> bool:
    """Whether all floats in a packed array are finite."""
    floats = (values[..., place].view(np.float32) for column, place in places(columns) if not column.is_integer)
    return all(np.isfinite(plane).all() for plane in floats)


def loss_arguments(function: Callable[..., Any], options: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names by which a loss asks for tensors: those of its parameters that have no default and no option.

    The result is empty for a loss that takes the logits and the labels by position, under other names, too.
    """
    try:
        parameters = inspect.signature(getattr(function, "forward", function)).parameters.values()
    except ValueError:  # a built-in function
        return ()
    names = tuple(
        parameter.name
        for parameter in parameters
        if parameter.default is parameter.empty
        and parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
        and parameter.name not in options
    )
    # `loss(logits, weights)` asks for a column, whereas `loss(logits, targets)` takes the labels by position.
    has_one_column = len(names) == 2 and names[0] == LOGITS and not _FOR_LABELS.fullmatch(names[1])
    is_by_name = len(names) > 2 or LOGPROBS in names or ROW_LENGTHS in names or LOGITS in names[1:]
    return names if is_by_name or has_one_column else ()


def asked_arguments(train: TrainConfig) -> tuple[str, ...]:
    """Return the `loss_arguments` of the run's loss. It imports the loss. Raises PartError."""
    if not train.loss:
        return ()
    return loss_arguments(load_part("loss", train.loss, train.loss_hash), train.loss_options)


def asked_columns(train: TrainConfig) -> tuple[str, ...]:
    """Return the names of the columns that the run's loss asks for. Raises PartError."""
    return tuple(name for name in asked_arguments(train) if name not in COMPUTED)
