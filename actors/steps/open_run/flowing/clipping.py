"""No part of a flowing round's average weighs more than a typical one.

The replica that adds a chunk clips what it has received, so it need not believe any size that a sender declares.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from statistics import fmean, median_low
from typing import Any

import numpy as np

from actors.steps.averaging.allreduce import MAX_WINDOW, AllReduce, ChunkRole, SliceOut
from actors.steps.averaging.formats import ScaledFormat
from actors.steps.averaging.ownership import owner_of
from actors.steps.shared.arrays import Chunk, Float32, squares_by_rows, sum_of_squares

SUBSTANTIAL = 0.25
"""Parts with less than this share of the mean work are clipped, but do not set the median. A replica that has come at
the end of a round has hardly moved."""
CODEC_SUMS_SLACK = 10.0
"""A part's sums for the codecs may be this many times the typical ones. They come from a single step, so they vary."""


@dataclass(frozen=True)
class CountedParts:
    """The parts of an average in which microbatches may be missing."""

    counts: Mapping[str, int]
    """Replica -> its microbatches. One without any only listens."""
    planned: int
    """The microbatches of the whole round, by which each replica has divided its own."""
    parameters: int
    """The length of the vector without the codecs' sums, which are not scaled."""
    bounds_sums: bool = False
    """Whether absurd sums for the codecs are clipped, because the other side of the boundary may take them over."""

    @property
    def scale(self) -> float:
        """The factor that turns the sum of the parts into a mean over what was counted."""
        return self.planned / sum(self.counts.values())


def typical_size(norms: Sequence[float], counts: Sequence[int]) -> float:
    """Return the median norm for each microbatch. Of two middle ones it is the smaller, which may be the honest one."""
    least = SUBSTANTIAL * fmean(counts)
    sizes = [norm / count for norm, count in zip(norms, counts, strict=True) if count >= least and math.isfinite(norm)]
    return median_low(sizes or [0.0])


def clipped_sum(parts: Sequence[Float32], counts: Sequence[int], parameters: int) -> Float32:
    """Return the sum of some replicas' values of one chunk. A part that is not finite adds nothing.

    Args:
        parts: the values of each replica.
        counts: the microbatches of each replica, above 0.
        parameters: how many of the first values are clipped.
    """
    norms = [_norm(part[:parameters]) if np.isfinite(part[parameters:]).all() else math.inf for part in parts]
    typical = typical_size(norms, counts)
    total = np.zeros(len(parts[0]), np.float32)
    for part, norm, count in zip(parts, norms, counts, strict=True):
        if math.isfinite(norm):
            factor = typical * count / norm if norm > typical * count else 1.0
            total[:parameters] += part[:parameters] if factor == 1 else part[:parameters] * np.float32(factor)
            total[parameters:] += part[parameters:]
    return total


def with_bounded_sums(parts: Sequence[Float32], counts: Sequence[int], parameters: int) -> list[Float32]:
    """Return the parts of a chunk, with the codecs' sums after `parameters` clipped where they are absurd."""
    sizes = [_norm(part[parameters:]) / count for part, count in zip(parts, counts, strict=True)]
    limit = CODEC_SUMS_SLACK * median_low([size for size in sizes if 0 < size < math.inf] or [math.inf])
    bounded = list(parts)
    for place, size in enumerate(sizes):
        if limit < size < math.inf:
            bounded[place] = parts[place].copy()
            bounded[place][parameters:] *= np.float32(limit / size)
    return bounded


def _norm(values: Float32) -> float:
    with np.errstate(all="ignore"):
        squares = squares_by_rows(values)
    return math.sqrt(squares if 1e-25 < squares < math.inf else sum_of_squares(values))


class ClippedAllReduce(AllReduce):
    """An all-reduce of the parts that have arrived, in which the other replicas listen. It also tells who is behind.

    Args:
        counted: the parts. A listener may own chunks, but not on a grid.
        probes: whether this replica sends its first window although it only listens.
        sites: the replicas of each site. The first one gets the sums from outside, and passes them on to the others.
    """

    def __init__(
        self,
        *given: Any,
        counted: CountedParts,
        probes: bool = False,
        sites: Sequence[Sequence[str]] = (),
        **named: Any,
    ) -> None:
        super().__init__(*given, **named)
        self._site = next((site for site in sites if self._me in site), ())
        self._served_elsewhere = {peer for site in sites if self._me not in site for peer in site[1:]}
        """The replicas that get this one's sums from the first of their site."""
        self._counted = counted
        self._probes = probes
        self._swaps = False  # the result would be both parts as they were sent
        if isinstance(self._format, ScaledFormat):
            self._window = max(1, self._window // self._format.scale)
        if self._grid is not None:  # its chunks take more hops, so it needs no smaller window than a single level
            self._window = min(MAX_WINDOW, self._window * self._grid.rows)
        weights = dict(zip(self._group, self._weights, strict=False))
        self._listeners_add = any(weight and not counted.counts[peer] for peer, weight in weights.items())
        self._active = self._group
        if weights and self._grid is None:
            # Listeners that add nothing may leave while the attempt goes on, so replicas begin it with different
            # groups. Owners and rounding must not depend on them.
            self._active = tuple(peer for peer, weight in weights.items() if weight or counted.counts[peer])
            self._weights = tuple(weights[peer] for peer in self._active)
        if self._me in self._active:
            self._key = self.key_of(self._me)
        self._roles: dict[str, ChunkRole] = {}
        self._received: dict[int, dict[str, float]] = {}
        """Chunk that this replica has added as a listener -> the squares of each replica's slice."""
        self.adding: Callable[[int, Mapping[str, Chunk]], None] = lambda chunk, parts: None
        """Called with a chunk and its parts before this replica adds them, in the thread that does so."""

    def owner(self, chunk: int) -> str:
        """A listener that adds can only time the first window if it has chunks all over it."""
        return owner_of(chunk, self._active, self._weights, self._grid, staggered=self._listeners_add)

    def key_of(self, peer: str) -> tuple[int, int]:
        """Return the key with which a sender or an owner rounds."""
        return self._key[0], self._active.index(peer)

    def _role(self, chunk: int) -> ChunkRole:
        owner = self.owner(chunk)
        if owner not in self._roles:
            role = super()._role(chunk)
            terms = tuple(peer for peer in role.terms if self._counted.counts[peer])
            role = ChunkRole(role.parent, terms, tuple(peer for peer in role.terms if peer not in terms))
            self._roles[owner] = self._from_outside(role) if self._site and owner not in self._site else role
        return self._roles[owner]

    def _from_outside(self, role: ChunkRole) -> ChunkRole:
        """Return the role in a chunk whose sum has to enter this replica's site."""
        first, *others = self._site
        if first != self._me:
            return replace(role, passer=first)
        return replace(role, listeners=tuple(peer for peer in others if peer in self._group))

    def _returned(self, chunk: int, role: ChunkRole) -> list[SliceOut]:
        return [out for out in super()._returned(chunk, role) if out.to not in self._served_elsewhere]

    def maker(self, sender: str, chunk: int) -> str:
        """Return whose sum a replica sends: its own, unless it passes the chunk on inside this replica's site."""
        is_passed_on = self._site and sender == self._site[0] and 0 <= chunk < self.chunks
        return self.owner(chunk) if is_passed_on else sender

    def _sends(self, chunk: int, role: ChunkRole) -> bool:
        if self._counted.counts[self._me]:
            return not role.terms
        return self._probes and not role.terms and self.is_in_first_window(chunk)

    def _sum(self, chunk: int, peers: Sequence[str], parts: dict[str, Chunk]) -> Chunk:
        """In a grid, sums of several parts are smaller than single ones. So each level is clipped on its own."""
        self.adding(chunk, parts)
        parameters = max(0, self._counted.parameters - self._format.span(chunk).start)
        own = self._counted.counts[self._me]
        values = [parts[self._me]] if own else []
        counts = [own] if own else []
        for level in self._levels(chunk):
            counts += [self._count_through(peer, chunk) for peer in level]
            values += [self._format.values(chunk, parts[peer]) for peer in level]
            if not own:
                for peer, part in zip(level, values, strict=True):
                    self._received.setdefault(chunk, {})[peer] = _norm(part[:parameters]) ** 2
            if self._counted.bounds_sums and parameters < len(values[0]):
                values = with_bounded_sums(values, counts, parameters)
            values = [clipped_sum(values, counts, parameters)]
            counts = [sum(counts)]
        total = values[0]
        if not self._role(chunk).parent:
            total[:parameters] *= np.float32(self._counted.scale)
        return self._format.encode(chunk, total, self._key)

    def _levels(self, chunk: int) -> list[list[str]]:
        """Return the other replicas whose slices this one adds, for each level."""
        others = [peer for peer in self._role(chunk).terms if peer != self._me]
        if self._grid is None:
            return [others]
        levels = {self._group[place]: level for place, level in self._grid.children(self._place, chunk).items()}
        return [[peer for peer in others if levels[peer] == level] for level in sorted({*levels.values()})]

    def _count_through(self, peer: str, chunk: int) -> int:
        """Return the microbatches in what a replica passes on."""
        below = self._grid.children(self._group.index(peer), chunk) if self._grid else {}
        return self._counted.counts[peer] + sum(self._count_through(self._group[place], chunk) for place in below)

    @property
    def window_share(self) -> float:
        """The share of all chunks that is under way at once."""
        return min(1.0, self._window / self.chunks)

    def is_in_first_window(self, chunk: int) -> bool:
        """Whether replicas send a chunk without waiting for any sum."""
        return chunk < self.resumed_at + self._window

    @property
    def has_reached_exact_sums(self) -> bool:
        """Whether the codecs' sums are under way after the first window. They are not rounded, so they take longer."""
        newest = self.begun - 1
        is_later = self._format.rounds and not self.is_in_first_window(newest)
        return is_later and self._format.span(newest).start >= self._counted.parameters

    @property
    def adds_in_first_window(self) -> bool:
        """Whether this replica gets parts of one of these chunks."""
        first_window = range(self.resumed_at, min(self.chunks, self.resumed_at + self._window))
        return any(self._role(chunk).terms for chunk in first_window)

    def share_of_first_window(self, chunk: int) -> float:
        """Return how much of the first window an uplink has sent with this chunk, if it sends them in order."""
        return (chunk + 1 - self.resumed_at) / min(self._window, self.chunks - self.resumed_at)

    @property
    def open_sums(self) -> Set[int]:
        """The chunks of which this replica has some parts, but not all."""
        return self._parts.keys()

    def stragglers(self, chunk: int) -> list[str]:
        """Return the replicas whose own values of a chunk are missing, if at least half have sent theirs."""
        if chunk not in self._parts:
            return []
        others = self._levels(chunk)[0]
        missing = [peer for peer in others if peer not in self._parts[chunk]]
        return missing if 2 * len(missing) <= len(others) + 1 else []

    def awaited_sums(self) -> list[int]:
        """Return the begun chunks whose sum has to come straight from its owner. In a grid, none does for certain.

        A sum that is passed on may be missing because of the replica that passes it, so only that one names the owner.
        """
        begun = range(self.final_count, 0 if self._grid else self.begun)
        roles = {chunk: self._role(chunk) for chunk in begun if chunk not in self._summed}
        return [chunk for chunk, role in roles.items() if role.parent and not role.passer]

    def _awaited(self) -> dict[int, set[str]]:
        """Missing parts come first also without a grid, since one of them holds up the sums of all owners."""
        if self._grid is not None:
            return super()._awaited()
        parts = {peer for chunk, here in self._parts.items() for peer in self._levels(chunk)[0] if peer not in here}
        return {0: parts} if parts else {1: set(map(self.owner, self.awaited_sums()))}

    @property
    def norm(self) -> float:
        """That of the chunks which begin with parameters."""
        return math.sqrt(sum(map(sum, self._squares_by_owner().values())))

    def largest_contribution(self) -> str:
        """Return who has most likely made the average too large; empty if this replica cannot tell.

        That is the owner with the largest sums. A listener is a founder, so if it has those, the parts are too large.
        """
        squares = self._squares_by_owner()
        owner = max(squares, key=lambda peer: fmean(squares[peer]), default="")
        counts = self._counted.counts
        if counts.get(owner):
            return owner
        received: defaultdict[str, float] = defaultdict(float)
        for chunk in sorted(self._received):
            for peer, of_slice in self._received[chunk].items():
                received[peer] += of_slice
        finite = [peer for peer, total in received.items() if math.isfinite(total)]
        return max(finite, key=lambda peer: received[peer] / counts[peer] ** 2, default="")

    def _squares_by_owner(self) -> dict[str, list[float]]:
        found = defaultdict(list)
        for chunk, squares in self._squares.items():
            if self._format.span(chunk).start < self._counted.parameters:
                found[self.owner(chunk)].append(squares)
        return found
