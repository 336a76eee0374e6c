"""All-reduce between the replicas of a stage: reduce-scatter, then all-gather, in chunks.

The flat gradient is cut into chunks; each has an owner (`ownership.py`). Every replica sends its values of a chunk to
the owner. The owner adds them in the order of peer ids, so that all replicas get the same bits, and sends the
sum to the others. Each replica sends and receives 2 (R-1)/R times the vector; no all-reduce moves less (Patarasuk &
Yuan 2009). The two halves of different chunks overlap on the link.

With a rounded format, the owner adds the decoded values to its own and rounds the sum. All replicas, the owner too,
decode these bytes. Two replicas swap their rounded chunks instead, and both add them: as many bytes, but one hop and
one rounding.

Chunks are begun in order, and only a window of them is under way. So what waits for a slow link does not grow with the
stage. The sums that return move the window on: there are no acknowledgements.

Gradients come weighted by their share of the step's tokens, so the sum over replicas is the average of the step.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from actors.steps.averaging.formats import AverageFormat, ExactFormat
from actors.steps.averaging.messages import AllReducePhase
from actors.steps.averaging.ownership import owner_of
from actors.steps.core.arrays import Chunk, Float32, average_digest, digest
from actors.steps.schema.signed_sum import SignedSum

WINDOW, MAX_WINDOW = 32, 4096
"""Chunks under way for each owner, and in all. 32 MiB keep a link of 1 Gbit/s busy at a round trip of 200 ms."""


@dataclass(frozen=True)
class SliceOut:
    """A chunk to send."""

    to: str
    phase: AllReducePhase
    chunk: int
    values: Chunk


class AllReduce:
    """One round at one replica, as a state machine: values in, slices out.

    Args:
        group: identities of the stage's replicas, in the order that all of them use.
        me: own identity, one of `group`.
        values: own flat gradient, shape [N].
        in_place: the average is written over `values`, which otherwise are only read.
        format_: of the chunks; by default exact.
        key: of the rounding; another one in each step, so that errors do not repeat.
        weights: of the replicas' shares; by default equal.
        signed: each chunk needs an owner that signs its sum, so two replicas do not swap.
    """

    def __init__(
        self,
        group: Sequence[str],
        me: str,
        values: Float32,
        *,
        in_place: bool = False,
        format_: AverageFormat | None = None,
        key: int = 0,
        weights: tuple[int, ...] = (),
        signed: bool = False,
    ) -> None:
        self._group = tuple(group)
        self._me = me
        self._values = values
        self._format = format_ or ExactFormat(len(values), len(self._group))
        self._key, self._weights = (key, self._group.index(me)), weights
        self._swaps = self._format.rounds and len(self._group) == 2 and not signed
        self.chunks = self._format.count
        """Number of chunks."""
        self.average: Float32 = values if in_place else np.empty_like(values)
        """The result; complete when `complete` is true."""
        self.spoilt_by = ""
        """A replica whose values are not finite, although those of this one are: the average is of no use."""
        self.begun = 0
        """Chunks whose own values were handed out."""
        self._window = min(MAX_WINDOW, WINDOW * len(self._group))
        self._begun_by_others = 0
        self._parts: dict[int, dict[str, Chunk]] = {}
        self._codes: dict[int, Chunk] = {}
        self._digests: dict[int, bytes] = {}
        self._squares: dict[int, float] = {}

    @property
    def may_begin(self) -> int:
        """How many more chunks the window has room for.

        What another replica has begun is begun here, too. Otherwise its slices could fill the memory that is kept for
        it, while the sums that would move the window wait behind them.
        """
        end = max(len(self._digests) + self._window, self._begun_by_others)
        return max(0, min(self.chunks, end) - self.begun)

    def start(self, first: int = 0, stop: int | None = None) -> list[SliceOut]:
        """Return own slices for the owners of chunks first .. stop - 1, and add those of own chunks. By default of all
        chunks; a caller that begins with some of them calls again for the others."""
        out: list[SliceOut] = []
        stop = self.chunks if stop is None else min(stop, self.chunks)
        self.begun = max(self.begun, stop)
        for chunk in range(first, stop):
            own = self._values[self._format.span(chunk)]
            if receivers := [peer for peer in self._adders(chunk) if peer != self._me]:
                own = self._format.encode(chunk, own, self._key)
                out.append(SliceOut(receivers[0], AllReducePhase.SCATTER, chunk, own))
            if self._me in self._adders(chunk):
                out += self._add(chunk, self._me, own)
        return out

    def receive(self, sender: str, phase: AllReducePhase, chunk: int, values: Chunk) -> list[SliceOut]:
        """Take a slice from another replica; return the slices that follow from it. A slice that does not fit changes
        nothing."""
        if sender not in self._group or not 0 <= chunk < self.chunks or chunk in self._digests:
            return []
        if sender == self._me or not self._format.fits(chunk, values):
            return []
        if phase is AllReducePhase.SCATTER and self._me in self._adders(chunk):
            self._begun_by_others = max(self._begun_by_others, chunk + 1)
            return self._add(chunk, sender, values)
        if phase is AllReducePhase.GATHER and self._adders(chunk) == (sender,) and not self._finish(chunk, values):
            self.spoilt_by = sender
        return []

    @property
    def complete(self) -> bool:
        """Whether every chunk of the average is here."""
        return len(self._digests) == self.chunks and not self.spoilt_by

    @property
    def hashes(self) -> tuple[bytes, ...]:
        """Hash of each chunk of the complete average."""
        return tuple(self._digests[chunk] for chunk in range(self.chunks))

    @property
    def codes(self) -> tuple[Chunk, ...]:
        """The bytes of each chunk of the complete average, if it is rounded."""
        return tuple(self._codes[chunk] for chunk in sorted(self._codes))

    @property
    def digest(self) -> str:
        """By which a decision names the complete average."""
        return average_digest(self.hashes)

    @property
    def sum_of_squares(self) -> float:
        """Of the complete average, in float64."""
        return math.fsum(self._squares[chunk] for chunk in range(self.chunks))

    def result(self, chunk: int) -> SignedSum | None:
        """Return what there is to sign about a chunk; None while its sum is not here."""
        return SignedSum(self.chunks, self._digests[chunk], self._squares[chunk]) if chunk in self._digests else None

    def missing(self) -> list[str]:
        """Return the replicas whose slices are missing, or the one whose values are of no use."""
        if self.spoilt_by:
            return [self.spoilt_by]
        awaited: set[str] = set()
        for chunk in range(self.begun):
            if chunk in self._digests:
                continue
            if self._me in self._adders(chunk):
                awaited |= set(self._group) - set(self._parts.get(chunk, {}))
            else:
                awaited.update(self._adders(chunk))
        return sorted(awaited)

    def _adders(self, chunk: int) -> tuple[str, ...]:
        return self._group if self._swaps else (owner_of(chunk, self._group, self._weights),)

    def _add(self, chunk: int, sender: str, values: Chunk) -> list[SliceOut]:
        parts = self._parts.setdefault(chunk, {})
        parts.setdefault(sender, values)
        if len(parts) < len(self._group):
            return []
        del self._parts[chunk]
        with np.errstate(over="ignore", invalid="ignore"):  # a sum that is not finite is noticed below
            result = self._sum(chunk, parts)
        others = [peer for peer in self._group if peer != self._me]
        if not self._finish(chunk, result):
            self.spoilt_by = max(others, key=lambda peer: _largest(self._format.values(chunk, parts[peer])))
            return []
        result = self._codes.get(chunk, self.average[self._format.span(chunk)])
        return [] if self._swaps else [SliceOut(peer, AllReducePhase.GATHER, chunk, result) for peer in others]

    def _sum(self, chunk: int, parts: dict[str, Chunk]) -> Chunk:
        """Return the sum of all replicas' parts of a chunk, as it travels."""
        format_ = self._format
        if self._swaps:
            return format_.add(chunk, [parts[peer] for peer in self._group])
        terms = (parts[peer] if peer == self._me else format_.values(chunk, parts[peer]) for peer in self._group)
        total = next(terms) + next(terms) if len(self._group) > 1 else next(terms)
        for term in terms:
            total += term
        return format_.encode(chunk, total, self._key)

    def _finish(self, chunk: int, result: Chunk) -> bool:
        """Take the sum of a chunk. Return False if it is not finite because of others."""
        values = self._format.values(chunk, result)
        with np.errstate(invalid="ignore"):
            wide = values.astype(np.float64)
            self._squares[chunk] = float(np.dot(wide, wide))
        spoilt = not math.isfinite(self._squares[chunk]) and self._is_finite
        self.average[self._format.span(chunk)] = values
        self._digests[chunk] = digest(result)
        if self._format.rounds:
            self._codes[chunk] = result.copy()  # a link is not read while too many of its messages are kept
        return not spoilt

    @cached_property
    def _is_finite(self) -> bool:
        """Whether the own gradient is; if the run has diverged, it is not. Only finite sums have replaced any of it."""
        return math.isfinite(self._values.min()) and math.isfinite(self._values.max())


def _largest(values: Float32) -> float:
    """Return the largest magnitude; infinity if a value is no number."""
    return float(np.nan_to_num(np.abs(values), nan=np.inf, posinf=np.inf).max(initial=0.0))
