"""Lays rows into a sample: their tokens, and their columns beside them. The rows are a corpus's, or in memory.

Legend: N samples, T tokens, L the tokens of a row, W the numbers that all columns have for each token.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from actors.interface.counted_tokens import plain_ids
from actors.interface.token_source import Int32
from orchestrator.data.best_fit import best_fit, next_fit
from orchestrator.data.rows.documents import TokenRow
from orchestrator.data.rows.numbers import token_row
from orchestrator.data.tokens.column_store import ColumnTypes
from orchestrator.data.tokens.id_store import Tokens, check_ids
from sharding.columns import Column, packed, packed_width
from sharding.packed_rows import TEXT_START


def sample_tokens(rows: Iterable[Tokens], seq_len: int, padding: int) -> Int32:
    """Return the sample [T + 1] that has these rows one after the other. What does not fit is cut.

        rows [a, b, c] and [d, e], T = 6    ->    | a  b  c | ~(d | TEXT_START)  e | ~padding  ~padding |

    `~id` leaves a token out of the loss, and the bit `TEXT_START` tells the model that another row begins.
    """
    sample = np.full(seq_len + 1, ~padding, np.int32)
    start = 0
    for row in rows:
        kept = row[: len(sample) - start]
        sample[start : start + len(kept)] = kept
        if start:
            sample[start] = ~(plain_ids(sample[start]) | TEXT_START)
        start += len(kept)
    return sample


def sample_columns(rows: Iterable[TokenRow], columns: Sequence[Column], seq_len: int) -> Int32:
    """Return the columns [T + 1, W] beside the `sample_tokens` of these rows. Padding has zeros."""
    sample = np.zeros((seq_len + 1, packed_width(columns)), np.int32)
    start = 0
    for row in rows:
        length = min(len(row.ids), len(sample) - start)
        values = {
            name: numbers[:length] if numbers.ndim else np.full(length, numbers)
            for name, numbers in row.columns.items()
        }
        sample[start : start + length] = packed(columns, values)
        start += length
    return sample


def token_rows(
    rows: Iterable[Mapping[str, Any]], names: Sequence[str], vocab_size: int, source: str
) -> tuple[list[TokenRow], tuple[Column, ...]]:
    """Check rows in memory as those of a file are checked. Return those with tokens, and the types of their columns.

    Args:
        rows: each has `input_ids`, and may have `labels` and `attention_mask`.
        names: of the columns that are read.
        vocab_size: one more than the largest id.
        source: with which errors begin, before the number of the row.

    Raises DataError.
    """
    found = []
    types = ColumnTypes()
    for number, given in enumerate(rows, start=1):
        if (row := token_row(given, f"{source}, row {number}", names)) is not None:
            check_ids(plain_ids(row.ids), vocab_size, row.place)
            types.add(row.columns, row.place)
            found.append(row)
    return found, types.columns


def packing(lengths: Sequence[int], seq_len: int, *, keeps_order: bool) -> list[list[int]]:
    """Return the numbers of the rows in each packed sample. A row that is too long is cut, and has one to itself."""
    fit = next_fit if keeps_order else best_fit
    return fit(np.minimum(lengths, seq_len + 1).tolist(), seq_len + 1)
