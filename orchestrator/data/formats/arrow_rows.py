"""Divides a batch of Arrow, as Parquet files and saved datasets have them, into rows."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import numpy as np


def arrow_rows(batch: Any, *, as_arrays: bool) -> Iterator[dict[str, Any]]:
    """Yield the rows. With `as_arrays`, a list of numbers is an array, so that no number becomes an object."""
    columns = [(_arrays(column) if as_arrays else None) or column.to_pylist() for column in batch.columns]
    names = batch.schema.names
    for cells in zip(*columns, strict=True):
        yield dict(zip(names, cells, strict=True))


def _arrays(column: Any) -> list[Any] | None:
    """Return an array for each row; None unless all are lists of numbers, or of equally long lists of them."""
    if column.null_count or not hasattr(column, "value_lengths") or hasattr(column, "keys"):  # a map has lengths, too
        return None
    values = column.flatten()
    shape: tuple[int, ...] = (-1,)
    if hasattr(values, "value_lengths") and not values.null_count and not hasattr(values, "keys"):
        widths = np.unique(values.value_lengths().to_numpy())
        if len(widths) != 1 or not widths[0]:
            return None
        values = values.flatten()
        shape = (-1, widths[0])
    if values.null_count:
        return None
    numbers = values.to_numpy(zero_copy_only=False)
    if numbers.dtype.kind not in "biuf":
        return None
    numbers = numbers.reshape(shape)
    ends = np.cumsum(column.value_lengths().to_numpy()).tolist()
    return [numbers[start:end] for start, end in pairwise([0, *ends])]
