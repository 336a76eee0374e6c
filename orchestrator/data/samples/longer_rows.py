"""Computes the samples of a run that has raised `train.seq_len` on the same corpus, without keeping any state.

The corpus stays divided into rows of the first length, so that text which the epoch has read is not repeated.

The shorter rows that an epoch has not read are joined in the order of the corpus, and cut anew. So neighbours give
unbroken text, and where a row between them is missing, a separator begins a new document. Later epochs join all rows.

Which rows were read follows from the epoch's permutation. A large corpus is divided into *regions*, so that a sample
inverts the permutation only for its own region. All regions give the same number of samples, which leaves a few percent
of their rows unused.

For example, T goes from 2 to 4 when the epoch has read the rows 1 and 4:

    rows of T = 2        0  1  2  3  4  5
    rest of the epoch    [0, separator, 2]  [3, separator, 5]     the separator replaces a row's first token
    later epochs         [0 1]  [2 3]  [4 5]
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from orchestrator.data.samples.permutation import Permutation
from orchestrator.data.tokens.id_store import Tokens

REGION = 1 << 16
"""The least number of rows in a region, unless the corpus has fewer."""
DEVIATIONS = 6.0
"""A region is taken to have this many standard deviations fewer unread rows than the mean."""


@dataclass(frozen=True)
class Rows:
    """Rows of `length` + 1 tokens, in the order of the corpus."""

    length: int
    count: int
    read: Callable[[int], Tokens]


@dataclass(frozen=True)
class Epochs:
    """An infinite sequence of samples from number `begin` on: the rows of `first`, then all rows again and again."""

    first: Rows
    all: Rows
    key: str
    begin: int = 0
    shuffles: bool = True

    def sample(self, number: int) -> Tokens:
        """Return the tokens of the sample with this number."""
        rows, order, position = self._place(number)
        return rows.read(order(position))

    def row(self, number: int) -> int:
        """Return which of its epoch's rows a sample is."""
        _, order, position = self._place(number)
        return order(position)

    def _order(self, rows: Rows, epoch: int) -> Permutation:
        return Permutation(rows.count, f"{self.key} {epoch}" if self.shuffles else None)

    def _place(self, number: int) -> tuple[Rows, Permutation, int]:
        """Return the rows of a sample's epoch, their order, and the sample's position in that order."""
        position = max(0, number - self.begin)
        if position < self.first.count:
            return self.first, self._order(self.first, 0), position
        epoch, position = divmod(position - self.first.count, self.all.count)
        return self.all, self._order(self.all, epoch + 1), position

    def lengthened(self, number: int, length: int, separator: int | None) -> Epochs:
        """Return the sequence of samples of the new `length`, which takes over at sample `number`."""
        shorter = self.all

        def read(row: int) -> Tokens:
            return joined(shorter, range(shorter.count), row, length, separator)

        whole = Rows(length, max(1, shorter.count * shorter.length // length), read)
        unread = _unread(*self._place(number), length, separator, self.shuffles)
        return Epochs(unread, whole, f"{self.key} {length}", number, self.shuffles)


def _unread(rows: Rows, order: Permutation, taken: int, length: int, separator: int | None, shuffles: bool) -> Rows:
    """Return the longer rows that can be made of the rows from position `taken` of `order` on."""
    if not shuffles:
        later = range(taken, rows.count)
        return Rows(length, len(later) * rows.length // length, lambda row: joined(rows, later, row, length, separator))
    regions = max(1, rows.count // REGION)
    size = rows.count // regions
    unread_per_region = rows.count - taken
    if regions > 1:
        share = taken / rows.count
        # The unread rows of a region are about binomial: mean size * (1 - share), variance size * share * (1 - share).
        unread_per_region = max(0, math.floor(size * (1 - share) - DEVIATIONS * math.sqrt(size * share * (1 - share))))
    samples_per_region = unread_per_region * rows.length // length

    @lru_cache(maxsize=4)
    def numbers(region: int) -> npt.NDArray[np.uint64]:
        inside = np.arange(region * size, (region + 1) * size, dtype=np.uint64)
        return inside[order.positions(inside) >= taken]

    return Rows(
        length,
        regions * samples_per_region,
        lambda row: joined(rows, numbers(row // samples_per_region), row % samples_per_region, length, separator),
    )


def joined(
    rows: Rows, numbers: Sequence[int] | npt.NDArray[np.uint64], row: int, length: int, separator: int | None
) -> Tokens:
    """Join the rows with these `numbers` into one text, and return row `row` of it, of `length` + 1 tokens.

    After the last of `numbers`, the text begins again.
    """
    first, offset = divmod(row * length, rows.length)
    count = -(-(offset + length) // rows.length)
    text = np.empty(count * rows.length + 1, np.int32)
    before = -1
    for place in range(count):
        number = int(numbers[(first + place) % len(numbers)])
        piece = rows.read(number)
        at = place * rows.length
        is_broken = place and (number != before + 1 or text[at] != piece[0])  # neighbours share a token
        text[at : at + len(piece)] = piece
        if is_broken and separator is not None:
            text[at] = separator
        before = number
    return text[offset : offset + length + 1]
