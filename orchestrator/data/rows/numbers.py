"""Reads and checks the numbers in a row: `input_ids`, `labels`, `attention_mask` and the columns of a loss.

`rows.py` calls it for data that is already tokenised, and for the further columns that a custom loss asks for, such as
weights. A cell may be a list, an array, a tensor, or a list printed as text. Padding is removed, and a token with a
negative label is stored as `~id` (that is, -id - 1), which leaves it out of the loss.

    input_ids       [   5,  6, 7, 0]
    labels          [-100,  6, 7, 0]     ->  TokenRow.ids [~5, 6, 7]
    attention_mask  [   1,  1, 1, 0]
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from functools import lru_cache
from typing import Any

import numpy as np

from orchestrator.data.errors import DataError
from orchestrator.data.rows.documents import Numbers, TokenRow, Values
from orchestrator.data.rows.field_paths import matching_names
from orchestrator.data.rows.printed_values import printed_value
from sharding.packed_rows import ID_BITS

IDS = "input_ids"
LABELS = "labels"
MASK = "attention_mask"
ID_COLUMNS = (IDS, LABELS, MASK)
NO_LABEL = -100
"""The label of a token that does not count, as in transformers."""
WEIGHTS = frozenset(
    (
        *("weight", "weights", "sample_weight", "sample_weights", "loss_weight", "loss_weights", "loss_scale"),
        *("advantage", "advantages", "reward", "rewards", "loss_mask", "completion_mask", "assistant_masks"),
    )
)
"""Columns with which other trainers weigh rows or tokens. A run that does not read one warns about it."""


_FLOAT32_LIMIT = 2.0**128 - 2.0**103
"""The least number that is rounded to infinity."""
_PLAIN = frozenset((list, int, float))
_BETWEEN_PRINTED = re.compile(r"(?<=[\w.\]])\s+(?=[\w.+\[-])")
"""Matches the spaces where commas belong: pandas and `datasets` write lists into tables as NumPy prints them."""


def token_row(
    row: Mapping[Any, Any], place: str, columns: Sequence[str] = (), *, is_table: bool = False
) -> TokenRow | None:
    """Return the ids and these columns of a row; None if it has no tokens.

    The values may be lists, arrays or tensors. `is_table` says that a single number is written as a text.
    Raises DataError, which begins with `place`.
    """
    if _key(row, IDS) is None:
        raise _lacks(row, IDS, place)
    ids = _numbers(_cell(row, IDS), IDS, place, is_table)
    if ids is None or ids.shape == (0,):
        return None
    if ids.dtype.kind == "f" and (np.abs(ids) <= ID_BITS).all() and not (ids % 1).any():  # pandas writes 5.0
        ids = ids.astype(np.int64)
    if ids.ndim != 1 or ids.dtype.kind not in "iu":
        raise DataError(f"{place} has no list of whole numbers in '{IDS}'; give each row the ids of one sample.")
    is_token = _unpadded(row, len(ids), place, is_table)
    tokens = ids[is_token]
    if not len(tokens):
        return None
    least, most = extremes(tokens)
    if least < 0 or most > ID_BITS:
        wrong = least if least < 0 else most
        raise DataError(f"{place} has the token id {wrong}, which no vocabulary has; repair the row.")
    tokens = tokens.astype("<i4")
    if (labels := _for_each_token(row, LABELS, len(ids), place, is_table)) is not None:
        tokens = _labelled(tokens, labels[is_token], place)
    values = {}
    for name in columns:
        numbers = _column(row, name, place, is_table)
        if numbers.ndim and len(numbers) != len(ids):
            raise _other_length(name, len(numbers), len(ids), place)
        values[name] = _in_range(numbers[is_token] if numbers.ndim else numbers, name, place)
    return TokenRow(tokens, place, values)


def row_values(row: Mapping[Any, Any], place: str, columns: Sequence[str], *, is_table: bool = False) -> Values:
    """Return these columns of a row that has a text or a conversation. Raises DataError."""
    values = {}
    for name in columns:
        numbers = _column(row, name, place, is_table)
        if numbers.ndim:
            raise DataError(
                f"{place} has a list in the column '{name}', but a text has no tokens to match it with; give the row "
                f"one number there, or '{IDS}' (with data.field={IDS} if it keeps its text)."
            )
        values[name] = _in_range(numbers, name, place)
    return values


def unread_weights(row: Mapping[Any, Any], columns: Sequence[str]) -> list[str]:
    """Return the columns of `WEIGHTS` that have another number than 1 in this row, and are not among `columns`."""
    unread = []
    for key, name in _unasked_weights(tuple(row), tuple(columns)):
        with suppress(DataError):  # a cell without numbers is no weight
            numbers = _numbers(row[key], name, "", is_table=True)
            if numbers is not None and (numbers != 1).any():
                unread.append(name)
    return unread


@lru_cache(maxsize=4)  # the rows of a file mostly have the same fields
def _unasked_weights(keys: tuple[Any, ...], columns: tuple[str, ...]) -> list[tuple[Any, str]]:
    return [(key, name) for key in keys if (name := str(key).strip().lower()) in WEIGHTS and name not in columns]


def extremes(numbers: Numbers) -> tuple[Any, Any]:
    """Return the least and the greatest number; NaN if there is one. For a short row, `min` and `max` are slower."""
    return numbers.item(numbers.argmin()), numbers.item(numbers.argmax())


def _key(row: Mapping[Any, Any], name: str) -> str | None:
    """Return the row's key for a column, which may differ in letter case or spaces; None if it has none."""
    return name if name in row else _spelled_otherwise(tuple(row), name)


@lru_cache(maxsize=64)
def _spelled_otherwise(keys: tuple[Any, ...], name: str) -> str | None:
    return next(iter(matching_names(keys, name)), None)


def _cell(row: Mapping[Any, Any], name: str) -> object:
    key = _key(row, name)
    return None if key is None else row[key]


def _numbers(cell: object, name: str, place: str, is_table: bool) -> Numbers | None:
    """Return a cell as an array of integers or floats; None if it is empty."""
    if isinstance(cell, str):
        if not cell.strip():
            return None
        cell = _parsed(cell.strip()) if is_table or cell.lstrip().startswith("[") else cell
    if cell is None:
        return None
    try:
        numbers = np.asarray(cell if type(cell) in _PLAIN else _plain(cell))
    except ValueError, OverflowError:  # lists of unequal lengths
        numbers = None
    if numbers is None or numbers.dtype.kind not in "biuf" or numbers.ndim > 2 or 0 in numbers.shape[1:]:
        raise DataError(
            f"{place} has {str(cell)[:40]!r} in '{name}', which is no number and no list of numbers or of equally long "
            "lists of them; repair the row."
        )
    return numbers


def _plain(cell: object) -> object:
    """Return a cell as NumPy takes it. A tensor may be in bf16 or on a GPU."""
    if isinstance(cell, Decimal):
        return float(cell)
    if hasattr(cell, "tolist") and (not isinstance(cell, np.ndarray) or cell.dtype == object):
        return cell.tolist()
    return cell


def _parsed(text: str) -> object:
    """Return the number or the list in a table's cell; otherwise the text."""
    with suppress(ValueError, RecursionError):
        return json.loads(text.lower())
    with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
        return printed_value(_BETWEEN_PRINTED.sub(",", text)) if text.startswith("[") else float(text)
    return text


def _for_each_token(row: Mapping[Any, Any], name: str, length: int, place: str, is_table: bool) -> Numbers | None:
    """Return `labels` or `attention_mask`; None if the row does not have it."""
    if (key := _key(row, name)) is None:
        return None
    numbers = _numbers(row[key], name, place, is_table)
    if numbers is None or numbers.ndim != 1:
        raise DataError(f"{place} has no list with a number for each token in '{name}'; repair or rename that column.")
    if len(numbers) != length:
        raise _other_length(name, len(numbers), length, place)
    return numbers


def _unpadded(row: Mapping[Any, Any], length: int, place: str, is_table: bool) -> slice | Numbers:
    """Return the index that takes the padding out of a list with an item for each token."""
    mask = _for_each_token(row, MASK, length, place, is_table)
    if mask is None:
        return slice(None)
    is_token: Numbers = mask == 1
    if np.count_nonzero(mask) != np.count_nonzero(is_token):
        raise DataError(f"{place} has {mask[mask != is_token][0]} in '{MASK}', which takes 0 and 1; repair the row.")
    return is_token


def _labelled(ids: Numbers, labels: Numbers, place: str) -> Numbers:
    """Return the ids with `~id` where the label is negative. Raises DataError if another label differs from its id."""
    is_left_out = labels < 0
    # A label is right if it either equals its id or is negative.
    is_wrong = (labels != ids) ^ is_left_out
    first = int(is_wrong.argmax())
    if is_wrong[first]:
        raise DataError(
            f"{place} has the label {labels[first]} for its token {first + 1}, whose id is {ids[first]}; a label is "
            f"that id or {NO_LABEL}, and is not shifted, as for transformers' Trainer."
        )
    return np.where(is_left_out, ~ids, ids)


def _column(row: Mapping[Any, Any], name: str, place: str, is_table: bool) -> Numbers:
    numbers = _numbers(_cell(row, name), name, place, is_table)
    if numbers is None:
        raise _lacks(row, name, place)
    return numbers


def _in_range(numbers: Numbers, name: str, place: str) -> Numbers:
    """Return a copy in which each number fits float32 or int32."""
    least, most = extremes(numbers)
    if numbers.dtype.kind == "f":
        if least > -_FLOAT32_LIMIT and most < _FLOAT32_LIMIT:
            return numbers.astype(np.float64)
        why = "is not finite in float32"
    elif least >= -(2**31) and most < 2**31:
        return numbers.astype(np.int64)
    else:
        why = "does not fit int32"
    raise DataError(f"{place} has {max(most, least, key=abs)} in the column '{name}', which {why}; repair the row.")


def _lacks(row: Mapping[Any, Any], name: str, place: str) -> DataError:
    others = ", ".join(sorted(repr(str(key)[:40]) for key in row if not matching_names([key], name))[:12])
    wanted = "" if name == IDS else ", which the loss asks for"
    return DataError(f"{place} has no value in the column '{name}'{wanted} (it has: {others or 'nothing'}); add it.")


def _other_length(name: str, length: int, tokens: int, place: str) -> DataError:
    return DataError(f"{place} has {length:,} values in '{name}', but {tokens:,} in '{IDS}'; give it one for each id.")
