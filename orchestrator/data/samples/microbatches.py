"""Groups a sequence of samples into microbatches, and prefetches them if the samples come from a remote store.

`Microbatches` is the base class of the token sources: a subclass only says what sample n is. Legend: B the rows of a
microbatch, T `train.seq_len`, W the numbers that the columns of a custom loss have for each token.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial

import numpy as np

from actors.interface.counted_tokens import plain_ids
from actors.interface.token_source import Int32
from orchestrator.data.rows.documents import TokenRow
from orchestrator.data.samples.places import QUICK_BYTES, SampleSpans, places_of
from orchestrator.data.samples.row_samples import sample_columns
from orchestrator.data.stored.kept_tokens import ValidationSet
from orchestrator.data.stored.place import in_background, side_by_side
from orchestrator.data.tokens.id_store import Tokens
from sharding.columns import columns_of
from sharding.train_config import TrainConfig

MAX_WASTE = 0.02
"""Microbatches that were read ahead in vain, as a share of those that were used. Above it, none is read ahead."""
_VALIDATION = -1
"""The number that stands for validation in place of a step."""


@dataclass(frozen=True)
class FirstSample:
    """Where a run begins in the sequence of samples; not at 0 if it resumes from a checkpoint."""

    step: int = 0
    """First step of the run."""
    sample: int = 0
    """First sample of that step."""
    held_out: str = ""
    """`checkpoint.held_out`."""


class Microbatches(ABC):
    """Makes the microbatches of training and validation from numbered samples.

    Row b of microbatch i of a step is sample first_sample + ((step - first_step) * num_microbatches + i) * B + b.

    Args:
        train: the run's training settings.
        begin: the run's first step and sample.
        is_remote: whether reading a sample takes a network request.
    """

    def __init__(self, train: TrainConfig, begin: FirstSample, *, is_remote: bool) -> None:
        self._train = train
        self._begin = begin
        self.is_remote = is_remote
        self.validation_set: ValidationSet | None = None
        """The rows of an earlier training, which take the place of the held-out samples."""
        self._ahead = _ReadAhead(self._read, train.steps) if is_remote else None

    @abstractmethod
    def train_sample(self, number: int) -> Tokens:
        """Return a sample of the infinite sequence to train on, shape [T + 1]."""

    @abstractmethod
    def validation_sample(self, number: int) -> Tokens:
        """Return a held-out sample, shape [T + 1]."""

    @abstractmethod
    def train_rows(self, number: int) -> list[TokenRow]:
        """Return the rows in `train_sample`, with their columns. Only for a run whose loss asks for columns."""

    @abstractmethod
    def validation_rows(self, number: int) -> list[TokenRow]:
        """Return the rows in `validation_sample`, in the same way."""

    @abstractmethod
    def spans(self, number: int, *, held_out: bool) -> SampleSpans | None:
        """Return where a sample is in its source; None if that is not known."""

    def places(self, numbers: Sequence[int], *, held_out: bool = False, most_bytes: float = QUICK_BYTES) -> list[str]:
        """Return the files and rows of these samples; see `places_of`."""
        if held_out and self.validation_set is not None:
            return [""] * len(numbers)
        return places_of([self.spans(number, held_out=held_out) for number in numbers], most_bytes)

    def microbatch(self, step: int, index: int) -> Int32:
        """Return token ids of shape [B, T + 1] for training microbatch `index` of `step`, both counted from 0."""
        assert step >= self._begin.step, (step, self._begin)
        assert 0 <= index < self._train.num_microbatches, (index, self._train.num_microbatches)
        return self._ahead.get(step, index) if self._ahead else self._read(step, index)

    def validation(self, index: int) -> Int32:
        """Return token ids of shape [B, T + 1] for held-out microbatch `index`, the same in every validation.

        Raises DataError when `data.holdout` is 0.
        """
        assert index >= 0, index
        return self._ahead.get(_VALIDATION, index) if self._ahead else self._read(_VALIDATION, index)

    def microbatch_columns(self, step: int, index: int) -> Int32:
        """Return the columns of shape [B, T + 1, W] beside the tokens of `microbatch`."""
        return self._columns(self.train_rows, self._first_sample(step) + index * self._train.microbatch_size)

    def validation_columns(self, index: int) -> Int32:
        """Return the columns of shape [B, T + 1, W] beside the tokens of `validation`."""
        rows_in = self.validation_rows if self.validation_set is None else self.validation_set.rows_in
        return self._columns(rows_in, index * self._train.microbatch_size)

    def _columns(self, rows_in: Callable[[int], list[TokenRow]], first: int) -> Int32:
        train = self._train
        columns = columns_of(train)
        numbers = range(first, first + train.microbatch_size)
        return np.stack([sample_columns(rows_in(number), columns, train.seq_len) for number in numbers])

    def _first_sample(self, step: int) -> int:
        train = self._train
        return self._begin.sample + (step - self._begin.step) * train.num_microbatches * train.microbatch_size

    def _read(self, step: int, index: int) -> Int32:
        train = self._train
        sample = self.validation_sample
        first = index * train.microbatch_size
        if self.validation_set is not None:
            sample = partial(self.validation_set.sample, seq_len=train.seq_len)
        if step != _VALIDATION:
            sample = self.train_sample
            first += self._first_sample(step)
        numbers = range(first, first + train.microbatch_size)
        rows = np.array(list(side_by_side(sample, numbers) if self.is_remote else map(sample, numbers)), np.int32)
        # If `train.validation_samples` ends inside this microbatch, its remaining rows are left out of the loss.
        if step == _VALIDATION and 0 < (counted := train.validation_samples - first) < len(rows):
            rows[counted:] = ~plain_ids(rows[counted:])
        return rows


class _ReadAhead:
    """Prefetches microbatches, and caches those of nearby steps and of validation. Any thread may use it.

    A participant is mostly asked for the same indices in every step, so each request also starts reading that index of
    the next step. Prefetching stops while the wrong guesses exceed `MAX_WASTE`.
    """

    def __init__(self, read: Callable[[int, int], Int32], steps: int) -> None:
        self._read = read
        self._steps = steps
        self._lock = threading.Lock()
        self._kept: dict[tuple[int, int], Future[Int32]] = {}
        self._guessed: set[tuple[int, int]] = set()
        """The microbatches that were read ahead, and have not been asked for yet."""
        self._step = self._used = self._wasted = 0

    def get(self, step: int, index: int) -> Int32:
        """Return a microbatch. Raises DataError; the next call tries again."""
        key = (step, index)
        ahead = (step + 1, index)
        with self._lock:
            if step not in (_VALIDATION, self._step):
                self._turn_to(step)
            known = self._kept.get(key)
            if known is None or key in self._guessed:  # the first request for it
                self._used += 1
            self._guessed.discard(key)
            if known is None or (known.done() and known.exception() is not None):
                known = self._start(key)
            is_worth_it = self._wasted <= MAX_WASTE * self._used
            if 0 <= step < self._steps - 1 and ahead not in self._kept and is_worth_it:
                self._guessed.add(ahead)
                self._start(ahead)
        return known.result().copy()

    def _start(self, key: tuple[int, int]) -> Future[Int32]:
        future = self._kept[key] = in_background(lambda: self._read(*key))
        return future

    def _turn_to(self, step: int) -> None:
        """Move on to another step: count the guesses that it makes useless, and forget distant microbatches."""
        missed = {key for key in self._guessed if not step <= key[0] <= step + 2}
        self._step = step
        self._wasted = self._wasted + len(missed)
        self._guessed = self._guessed - missed
        near = (_VALIDATION, *range(step - 1, step + 3))
        self._kept = {key: future for key, future in self._kept.items() if key[0] in near}
