"""Runs a live source, and turns each of its rounds into the rows of whole steps."""

from __future__ import annotations

import copy
import itertools
import traceback
from collections.abc import Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from actors.interface.counted_tokens import plain_ids
from actors.interface.token_source import Int32
from actors.live_source.live_rows import StepRows
from orchestrator.config.run_config import RunConfig
from orchestrator.data.errors import DataError
from orchestrator.data.rows.documents import Numbers, TokenRow
from orchestrator.data.rows.numbers import IDS, row_values, token_row
from orchestrator.run.ending.errors import SourceError
from sharding.columns import Column, columns_of, packed, packed_width
from sharding.parts import load_part
from tessera.live_model import LiveModel, ReadWeights


@dataclass(frozen=True)
class Round:
    """What a source has given at once."""

    steps: list[StepRows]
    rows: int


def own_frames(frames: traceback.StackSummary) -> traceback.StackSummary:
    """Return the frames from the user's source on."""
    ours = [place for place, frame in enumerate(frames) if frame.filename == __file__]
    return traceback.StackSummary.from_list(frames[max(ours, default=-1) + 1 :])


class Rounds:
    """The rounds of a run's source, which is called only for the first one, and so sees where a resumed run begins."""

    def __init__(self, config: RunConfig, read_weights: ReadWeights) -> None:
        self._config = config
        self._name = config.data.part_name
        self._columns = columns_of(config.train)
        self._model = LiveModel(config, read_weights)
        self._rounds = self._all_rounds()
        self._has_begun = False

    def next(self, step: int) -> Round | None:
        """Return the round that begins with a step, or None after the last one. Raises SourceError."""
        self._model.begin_round(step)
        try:
            rows = next(self._rounds, None)
        except (Exception, SystemExit) as error:
            if isinstance(error, SourceError):
                raise
            shown = traceback.TracebackException.from_exception(error)
            shown.stack = own_frames(shown.stack)
            sentence = f"The source {self._name!r} has failed before step {step + 1}: {type(error).__name__}: {error}"
            raise SourceError(sentence, "".join(shown.format())) from error
        if rows is None and not self._has_begun:
            raise SourceError(f"The source {self._name!r} has yielded nothing for step {step + 1}.")
        self._has_begun = True
        if rows is None:
            return None
        places = (f"Row {number:,} of the source {self._name!r} for step {step + 1}" for number in itertools.count(1))
        steps = itertools.batched(
            map(self._sample, rows, places, strict=False), self._model.rows_per_step, strict=False
        )
        return Round([self._step(samples) for samples in steps], len(rows))

    def close(self) -> None:
        """Let the source run its `finally` blocks."""
        self._rounds.close()

    def _all_rounds(self) -> Generator[list[object]]:
        """Yield each list of the source that has rows. Single rows are collected until they fill a step."""
        single: list[object] = []
        for given in self._given():
            if _is_row(given):
                single.append(_copied(given))
                if len(single) < self._model.rows_per_step:
                    continue
                given = []
            rows = [*single, *given]
            single = []
            if rows:
                yield rows
        if single:
            yield single

    def _given(self) -> Iterator[Any]:
        made = load_part("source", self._name)(self._model)
        if _is_row(made):
            raise SourceError(f"The source {self._name!r} must yield lists of rows, but returns {repr(made)[:60]}.")
        yield from made

    def _step(self, samples: Iterable[Int32]) -> StepRows:
        """Fill a step, and the rest of each row, with tokens that do not count."""
        shape = self._model.rows_per_step, self._config.train.seq_len + 1, 1 + packed_width(self._columns)
        rows = np.zeros(shape, np.int32)
        rows[..., 0] = ~0
        for number, sample in enumerate(samples):
            rows[number, : len(sample)] = sample
        return StepRows.of(rows)

    def _sample(self, given: object, place: str) -> Int32:
        """Return each token of a row before its columns, shape [tokens, 1 + W]. Raises SourceError."""
        try:
            row = self._token_row(given, place)
        except DataError as error:
            raise SourceError(str(error)) from None
        length = len(row.ids)
        seq_len = self._config.train.seq_len
        if length > seq_len + 1:
            raise SourceError(f"{place} has {length:,} tokens, but train.seq_len={seq_len} allows {seq_len + 1:,}.")
        if (largest := plain_ids(row.ids).max()) >= self._config.model.vocab_size:
            raise SourceError(f"{place} has the token id {largest}, which the model does not know.")
        if not self._columns:
            return row.ids[:, None]
        values = {
            column.name: _for_each_token(column, row.columns[column.name], length, place) for column in self._columns
        }
        return np.column_stack([row.ids, packed(self._columns, values)])

    def _token_row(self, given: object, place: str) -> TokenRow:
        """Raises DataError."""
        field = self._config.data.field
        names = [column.name for column in self._columns]
        row = {field: given} if isinstance(given, str) else given
        if not isinstance(row, Mapping):
            raise DataError(f"{place} is {repr(given)[:60]}, but must be a text or a dict with '{IDS}'.")
        if IDS not in row and isinstance(text := row.get(field), str):
            tokenizer = self._model.tokenizer
            separator = tokenizer.tokenizer.separator
            ids = [*tokenizer.encode(text), *([] if separator is None else [separator])]
            row = {**row_values(row, place, names), IDS: ids}
        if (found := token_row(row, place, names)) is None:
            raise DataError(f"{place} has no tokens; leave it out.")
        return found


def _for_each_token(column: Column, values: Numbers, length: int, place: str) -> Numbers:
    """Repeat a row's value for its tokens. Raises SourceError if the column's type cannot hold the values."""
    width = values.shape[1] if values.ndim > 1 else 0
    has_integers = values.dtype.kind != "f"
    is_changed = (column.is_integer or has_integers) and (values.astype(column.dtype) != values).any()
    if width != column.width or is_changed:
        needed = Column(column.name, has_integers, width)
        raise SourceError(
            f"{place} has values of the type {needed}, but the run expects {column}. The type of a live source's "
            f"column is named in advance, as in data.live_columns=['{needed}']."
        )
    return values if values.ndim else np.full(length, values)


def _copied(row: object) -> object:
    """Return a row as it is now. A source may fill the same dict or the same array again for its next one."""
    if not isinstance(row, Mapping):
        return row
    return {name: cell.tolist() if hasattr(cell, "tolist") else copy.copy(cell) for name, cell in row.items()}


def _is_row(given: object) -> bool:
    return isinstance(given, Mapping | str | bytes) or not isinstance(given, Iterable)
