"""All-reduce between the replicas of a stage: reduce-scatter, then all-gather, in chunks.

The flat gradient is cut into chunks; chunk k belongs to replica k mod R. Every replica sends its values of a chunk to
the chunk's owner. The owner adds them in the order of peer ids, so that all replicas get the same bits, and sends the
sum to the others. Each replica sends and receives 2 (R-1)/R times the vector; no all-reduce moves less (Patarasuk &
Yuan 2009). The two halves of different chunks overlap on the link.

Chunks are begun in order, and only a window of them is under way. So what waits for a slow link does not grow with the
stage. The sums that return move the window on: there are no acknowledgements.

Gradients come weighted by their share of the step's tokens, so the sum over replicas is the average of the step.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from actors.steps.averaging.messages import AllReducePhase
from actors.steps.core.arrays import Float32, average_digest, chunk_size, digest
from actors.steps.schema.signed_sum import SignedSum

WINDOW, MAX_WINDOW = 32, 4096
"""Chunks under way for each owner, and in all. 32 MiB keep a link of 1 Gbit/s busy at a round trip of 200 ms."""


@dataclass(frozen=True)
class SliceOut:
    """A chunk to send."""

    to: str
    phase: AllReducePhase
    chunk: int
    values: Float32


class AllReduce:
    """One round at one replica, as a state machine: values in, slices out.

    Args:
        group: identities of the stage's replicas, in the order that all of them use.
        me: own identity, one of `group`.
        values: own flat gradient, shape [N]; read only.
    """

    def __init__(self, group: Sequence[str], me: str, values: Float32) -> None:
        self._group = tuple(group)
        self._me = me
        self._values = values
        self._size = chunk_size(len(values), len(self._group))
        self.chunks = math.ceil(len(values) / self._size)
        """Number of chunks."""
        self.average: Float32 = np.empty_like(values)
        """The result; complete when `complete` is true."""
        self.spoilt_by = ""
        """A replica whose values are not finite, although those of this one are: the average is of no use."""
        self.begun = 0
        """Chunks whose own values were handed out."""
        self._window = min(MAX_WINDOW, WINDOW * len(self._group))
        self._begun_by_others = 0
        self._parts: dict[int, dict[str, Float32]] = {}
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
            owner = self._owner(chunk)
            if owner == self._me:
                out += self._add(chunk, self._me, self._values[self._span(chunk)])
            else:
                out.append(SliceOut(owner, AllReducePhase.SCATTER, chunk, self._values[self._span(chunk)]))
        return out

    def receive(self, sender: str, phase: AllReducePhase, chunk: int, values: Float32) -> list[SliceOut]:
        """Take a slice from another replica; return the slices that follow from it. A slice that does not fit changes
        nothing."""
        if sender not in self._group or not 0 <= chunk < self.chunks or chunk in self._digests:
            return []
        span = self._span(chunk)
        if values.shape != self._values[span].shape:
            return []
        if phase is AllReducePhase.SCATTER and self._owner(chunk) == self._me:
            self._begun_by_others = max(self._begun_by_others, chunk + 1)
            return self._add(chunk, sender, values)
        if phase is AllReducePhase.GATHER and self._owner(chunk) == sender:
            self._finish(chunk, values)
            if self._is_spoilt(chunk):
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
            if self._owner(chunk) == self._me:
                awaited |= set(self._group) - set(self._parts.get(chunk, {}))
            else:
                awaited.add(self._owner(chunk))
        return sorted(awaited)

    def _owner(self, chunk: int) -> str:
        return self._group[chunk % len(self._group)]

    def _span(self, chunk: int) -> slice:
        return slice(chunk * self._size, (chunk + 1) * self._size)

    def _add(self, chunk: int, sender: str, values: Float32) -> list[SliceOut]:
        parts = self._parts.setdefault(chunk, {})
        parts.setdefault(sender, values)
        if len(parts) < len(self._group):
            return []
        total = parts[self._group[0]].copy()
        with np.errstate(over="ignore", invalid="ignore"):  # a sum that is not finite is noticed below
            for peer in self._group[1:]:
                total += parts[peer]
        del self._parts[chunk]
        self._finish(chunk, total)
        if self._is_spoilt(chunk):
            others = [peer for peer in self._group if peer != self._me]
            self.spoilt_by = max(others, key=lambda peer: _largest(parts[peer]))
            return []
        result = self.average[self._span(chunk)]
        return [SliceOut(peer, AllReducePhase.GATHER, chunk, result) for peer in self._group if peer != self._me]

    def _is_spoilt(self, chunk: int) -> bool:
        """Whether a sum is not finite because of others. If the run has diverged, the own gradient is not either."""
        return not math.isfinite(self._squares[chunk]) and bool(np.isfinite(self._values).all())

    def _finish(self, chunk: int, values: Float32) -> None:
        span = self._span(chunk)
        self.average[span] = values
        self._digests[chunk] = digest(self.average[span])
        wide = self.average[span].astype(np.float64)
        self._squares[chunk] = float(np.dot(wide, wide))


def _largest(values: Float32) -> float:
    """Return the largest magnitude; infinity if a value is no number."""
    return float(np.nan_to_num(np.abs(values), nan=np.inf, posinf=np.inf).max(initial=0.0))
