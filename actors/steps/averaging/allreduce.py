"""All-reduce between the replicas of a stage: reduce-scatter, then all-gather, in chunks.

The flat gradient is cut into chunks; each has an owner (`ownership.py`). Every replica sends its values of a chunk to
the owner. The owner adds them in the order of peer ids, so that all replicas get the same bits, and sends the
sum to the others. Each replica sends and receives 2 (R-1)/R times the vector; no all-reduce moves less (Patarasuk &
Yuan 2009). The two halves of different chunks overlap on the link.

With a rounded format, the owner adds the decoded values to its own and rounds the sum. All replicas, the owner too,
decode these bytes. Two replicas swap their rounded chunks instead, and both add them: as many bytes, but one hop and
one rounding.

In a stage with too many replicas for that, chunks pass through other replicas, which add them on the way (`grid.py`).

Chunks are begun in order, and only a window of them is under way. So what waits for a slow link does not grow with the
stage. The sums that return move the window on: there are no acknowledgements.

All arithmetic on a chunk is a `ChunkTask`, which a caller may run in other threads. So sums, hashes and the wire
overlap. A task writes only to its own chunk of the average, and leaves all other state to its `then`.

Gradients come weighted by their share of the step's tokens, so the sum over replicas is the average of the step.
`Shard._compute` weights them, and with local steps `StageEngine.export_round`.

With the replicas A, B and C, a chunk that B owns travels like this. B is the *parent* of A and C, and adds three
*terms*:

    A ──SCATTER──> B <──SCATTER── C        B adds A + B + C        A <──GATHER── B ──GATHER──> C

The caller calls `start` while the window has room (`may_begin`), and `receive` for each slice, until `complete`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, TypeVar

import numpy as np

from actors.steps.averaging.formats import AverageFormat, ExactFormat
from actors.steps.averaging.messages import AllReducePhase
from actors.steps.averaging.ownership import owner_of
from actors.steps.consensus.signed_sum import SignedSum
from actors.steps.shared.arrays import Chunk, Float32, average_digest, digest
from actors.steps.shared.policies import ReduceTree

T = TypeVar("T")

# Chunks under way for each owner, and in all. 32 MiB keep a link of 1 Gbit/s busy at a round trip of 200 ms.
WINDOW = 32
MAX_WINDOW = 4096
RESUMABLE_SHARE = 4
"""The window of a round that may be resumed is smaller by this factor. Each loss wastes what is under way, and a slow
uplink has to send that before the next round times out."""


@dataclass(frozen=True)
class SliceOut:
    """A chunk to send."""

    to: str
    phase: AllReducePhase
    chunk: int
    values: Chunk


@dataclass(frozen=True)
class ChunkRole:
    """What one replica does with a chunk."""

    parent: str
    """The replica that gets this one's values or sum, and returns the result; empty for the owner."""
    terms: tuple[str, ...]
    """The replicas whose parts it adds, in this order, itself among them if it has one; none if it adds nothing."""
    listeners: tuple[str, ...] = ()
    """Further replicas that get the result from this one."""
    passer: str = ""
    """The replica of this one's site that passes the result on, if it does not come from the parent."""


@dataclass(frozen=True)
class ChunkTask:
    """Arithmetic on one chunk."""

    work: Callable[[], Any]
    """May run in any thread, beside other tasks."""
    then: Callable[[Any], list[SliceOut]]
    """Takes the result in the all-reduce's own thread, and returns the slices that follow. It may add a task."""


@dataclass(frozen=True)
class _StoredSum:
    """The final sum of a chunk, with what a decision says about it."""

    digest: bytes
    squares: float
    code: Chunk | None
    """Its bytes, if it is rounded."""
    unwritten: Float32 | None
    """Its values if they are not finite. Those must not replace the own values before these are judged."""


class AllReduce:
    """One round at one replica, as a state machine: values in, slices out.

    Args:
        group: identities of the stage's replicas, in the order that all of them use.
        me: own identity, one of `group`.
        values: own flat gradient, shape [N].
        in_place: the average is written over `values`, which otherwise are only read.
        format_: how chunks are cut and encoded; by default they are exact.
        key: seeds the rounding. Each step has another one, so that errors do not repeat.
        weights: decide how many chunks each replica owns, and do not weight gradients. By default they are equal.
        signed: each chunk needs an owner that signs its sum, so two replicas do not swap.
        grid: the tree along which chunks are added in a large stage. With one, `weights` are ignored.
        final: the first chunks, as an earlier round has finished them at all replicas. Only the others are averaged.
        resumable: a later round may keep the first chunks of this one.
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
        grid: ReduceTree | None = None,
        final: Sequence[Chunk] = (),
        resumable: bool = False,
    ) -> None:
        self._group = tuple(group)
        self._grid = grid
        self._place = group.index(me)
        self._me = me
        self._values = values
        self._format = format_ or ExactFormat(len(values), len(self._group))
        self._key = (key, self._place)
        self._weights = weights
        self._swaps = self._format.rounds and len(self._group) == 2 and not signed
        self.chunks = self._format.count
        """Number of chunks."""
        self.average: Float32 = values if in_place else np.empty_like(values)
        """The result; complete when `complete` is true."""
        self.spoilt_by = ""
        """A replica whose values are not finite, although those of this one are: the average is of no use."""
        self.rounded: dict[int, Chunk] = {}
        """The chunks of the own values that a GPU has already rounded, with `key`."""
        self.smallest_offloaded = math.inf
        """The tasks of chunks with this many elements wait in `take_tasks`. All others are run at once."""
        self._tasks: list[ChunkTask] = []
        self.begun = 0
        """The number of chunks whose own values were handed out."""
        window = max(1, WINDOW // RESUMABLE_SHARE) if resumable else WINDOW
        self._window = min(MAX_WINDOW, window * (grid.sides[0] if grid else len(self._group)))
        self._begun_by_others = 0
        self._parts: dict[int, dict[str, Chunk]] = {}
        self._passed_on: set[int] = set()
        """Chunks whose partial sum was sent, or is being made."""
        self._summed = set(range(len(final)))
        """Chunks whose final sum is here, or is being made."""
        self._codes: dict[int, Chunk] = {}
        self._digests: dict[int, bytes] = {}
        self._squares: dict[int, float] = {}
        self._earlier = dict(enumerate(final))
        """The final chunks that are not in `average` yet. `start` puts them there, since that takes time."""
        self.resumed_at = len(final)
        """The first chunk that is averaged."""
        self._final = len(final)

    @property
    def key(self) -> tuple[int, int]:
        """The key with which this replica rounds."""
        return self._key

    @property
    def may_begin(self) -> int:
        """How many more chunks the window has room for.

        What another replica has begun is begun here, too. Otherwise its slices could fill the memory that is kept for
        it, while the sums that would move the window wait behind them.
        """
        end = max(len(self._digests) + self._window, self._begun_by_others)
        return max(0, min(self.chunks, end) - self.begun)

    def start(self, first: int = 0, stop: int | None = None) -> list[SliceOut]:
        """Begin the chunks first .. stop - 1, by default all, and return the slices to send.

        This replica's values go to each chunk's owner, or are added here if it owns the chunk. A caller that begins
        only some chunks calls again for the others.
        """
        out: list[SliceOut] = []
        stop = self.chunks if stop is None else min(stop, self.chunks)
        self.begun = max(self.begun, stop)
        for chunk in range(first, stop):
            if chunk in self._earlier:
                out += self._run(chunk, partial(self._store, chunk, self._earlier[chunk]), partial(self._kept, chunk))
            else:
                out += self._begin(chunk)
        return out

    def _kept(self, chunk: int, stored: _StoredSum) -> list[SliceOut]:
        """Finish a chunk that an earlier round has averaged, once it is stored."""
        del self._earlier[chunk]
        self._finish(chunk, stored)
        return []

    def _begin(self, chunk: int) -> list[SliceOut]:
        """Hand out this replica's values of a chunk: send them, add them here, or both if two replicas swap."""
        own = self._values[self._format.span(chunk)]
        role = self._role(chunk)
        if not self._sends(chunk, role):
            return self._add(chunk, role, self._me, own) if self._me in role.terms else []
        if chunk in self.rounded:
            return self._scatter(chunk, role, self.rounded[chunk])
        encode = partial(self._format.encode, chunk, own, self._key)
        if self._format.rounds:
            return self._run(chunk, encode, partial(self._scatter, chunk, role))
        return self._scatter(chunk, role, encode())

    def _scatter(self, chunk: int, role: ChunkRole, own: Chunk) -> list[SliceOut]:
        # Without a parent, two replicas swap, and the receiver is the other one.
        out = [SliceOut(role.parent or self._group[1 - self._place], AllReducePhase.SCATTER, chunk, own)]
        if self._me in role.terms:
            out += self._add(chunk, role, self._me, own)
        return out

    def _sends(self, chunk: int, role: ChunkRole) -> bool:
        """Whether this replica sends its own values of a chunk."""
        return self._swaps or not role.terms

    def receive(self, sender: str, phase: AllReducePhase, chunk: int, values: Chunk) -> list[SliceOut]:
        """Take a slice from another replica, and return the slices to send. One that does not fit is ignored."""
        if sender not in self._group or not self.resumed_at <= chunk < self.chunks or chunk in self._summed:
            return []
        if sender == self._me or not self._format.fits(chunk, values):
            return []
        role = self._role(chunk)
        if sender in role.terms and phase is self._phase_from(sender, chunk) and chunk not in self._passed_on:
            self._begun_by_others = max(self._begun_by_others, chunk + 1)
            return self._add(chunk, role, sender, values)
        if phase is AllReducePhase.GATHER and sender == (role.passer or role.parent):
            self._summed.add(chunk)
            return self._run(chunk, partial(self._store, chunk, values), partial(self._gathered, chunk, role))
        return []

    def _gathered(self, chunk: int, role: ChunkRole, stored: _StoredSum) -> list[SliceOut]:
        """Finish a chunk whose sum has arrived, and pass it on. If it is not finite, blame the parent."""
        if self._finish(chunk, stored):
            return self._returned(chunk, role)
        self.spoilt_by = role.parent
        return []

    def _run(self, chunk: int, work: Callable[[], T], then: Callable[[T], list[SliceOut]]) -> list[SliceOut]:
        """Run a task and return the slices that follow from it, or leave it to the caller."""
        if not self.offloads(chunk):
            return then(work())
        self._tasks.append(ChunkTask(work, then))
        return []

    def offloads(self, chunk: int) -> bool:
        """Whether a chunk is large enough for another thread."""
        span = self._format.span(chunk)
        return bool(span.stop - span.start >= self.smallest_offloaded)

    def take_tasks(self) -> list[ChunkTask]:
        """Return the tasks that `start`, `receive` or a task's `then` have left to the caller since the last call."""
        tasks = self._tasks
        self._tasks = []
        return tasks

    @property
    def complete(self) -> bool:
        """Whether every chunk of the average is here."""
        return len(self._digests) == self.chunks and not self.spoilt_by

    @property
    def final_count(self) -> int:
        """How many of the first chunks are finished; none if the average is of no use."""
        while self._final in self._digests:
            self._final += 1
        return 0 if self.spoilt_by else self._final

    @property
    def final(self) -> tuple[Chunk, ...]:
        """The first `final_count` chunks as they were sent, for a later round to resume with."""
        return tuple(self._earlier.get(chunk, self._result(chunk)) for chunk in range(self.final_count))

    def _result(self, chunk: int) -> Chunk:
        return self._codes.get(chunk, self.average[self._format.span(chunk)])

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
        """The hash by which a decision names the complete average."""
        return average_digest(self.hashes)

    @property
    def sum_of_squares(self) -> float:
        """The sum of the squares of the complete average, in float64."""
        return math.fsum(self._squares[chunk] for chunk in range(self.chunks))

    def result(self, chunk: int) -> SignedSum | None:
        """Return what there is to sign about a chunk; None while its sum is not here."""
        return SignedSum(self.chunks, self._digests[chunk], self._squares[chunk]) if chunk in self._digests else None

    def missing(self) -> list[str]:
        """Return the replicas whose slices are missing, or the one whose values are of no use."""
        if self.spoilt_by:
            return [self.spoilt_by]
        awaited = self._awaited()
        return sorted(awaited[min(awaited)]) if awaited else []

    @property
    def hops_before(self) -> int:
        """The number of hops that precede the missing slices. Their senders may be waiting for those hops."""
        return 0 if self.spoilt_by else min(self._awaited(), default=0)

    def _awaited(self) -> dict[int, set[str]]:
        """Return the missing slices as: number of hops before them -> their senders. One holds up all later sums.

        In a grid, only the oldest chunks count: others may not have begun the newest, as their windows are stuck, too.
        """
        grid = self._grid
        awaited = dict[int, set[str]]()
        chunks = [chunk for chunk in range(self.begun) if chunk not in self._digests]
        for chunk in chunks:
            role = self._role(chunk)
            adds = bool(role.terms) and chunk not in self._passed_on
            peers = set(role.terms) - self._parts.get(chunk, {}).keys() if adds else {role.parent}
            if grid is None:
                awaited.setdefault(0 if adds else 1, set()).update(peers)
            elif chunk >= chunks[0] + self._window // 2:
                break
            elif adds:
                for place, level in grid.children(self._place, chunk).items():
                    if self._group[place] in peers:
                        awaited.setdefault(level, set()).add(self._group[place])
            elif parent := grid.parent(self._place, chunk):
                # The sum goes up all levels of the tree, and comes back down to the level of the parent.
                awaited.setdefault(2 * len(grid.sides) - 1 - parent[0], set()).update(peers)
        return awaited

    def owner(self, chunk: int) -> str:
        """Return the replica that makes the final sum of a chunk."""
        return owner_of(chunk, self._group, self._weights, self._grid)

    def _role(self, chunk: int) -> ChunkRole:
        """Return what this replica does with a chunk: whose parts it adds, and where it sends the result."""
        group = self._group
        grid = self._grid
        if grid is None:
            owner = self.owner(chunk)
            return ChunkRole("", group) if self._swaps or owner == self._me else ChunkRole(owner, ())
        parent = grid.parent(self._place, chunk)
        children = grid.children(self._place, chunk)
        terms = tuple(group[place] for place in sorted([self._place, *children])) if children else ()
        return ChunkRole(group[parent[1]] if parent else "", terms)

    def _phase_from(self, sender: str, chunk: int) -> AllReducePhase:
        """Return the phase of a replica's slice on its way to the owner."""
        parent = self._grid.parent(self._group.index(sender), chunk) if self._grid else None
        return AllReducePhase.PARTIAL if parent and parent[0] else AllReducePhase.SCATTER

    def _add(self, chunk: int, role: ChunkRole, sender: str, values: Chunk) -> list[SliceOut]:
        """Keep one replica's part of a chunk. Add the parts once all are here, so that their order is fixed."""
        parts = self._parts.setdefault(chunk, {})
        parts.setdefault(sender, values)
        if len(parts) < len(role.terms):
            return []
        del self._parts[chunk]

        def add() -> Chunk:
            with np.errstate(over="ignore", invalid="ignore"):  # a sum that is not finite is noticed later
                return self._sum(chunk, role.terms, parts)

        def add_for_parent() -> tuple[Chunk, bool]:
            result = add()
            return result, bool(np.isfinite(self._format.values(chunk, result)).all())

        if role.parent:
            self._passed_on.add(chunk)
            return self._run(chunk, add_for_parent, lambda added: self._pass_on(chunk, role, parts, *added))
        self._summed.add(chunk)
        return self._run(chunk, lambda: self._store(chunk, add()), partial(self._added, chunk, role, parts))

    def _pass_on(
        self, chunk: int, role: ChunkRole, parts: dict[str, Chunk], result: Chunk, is_finite: bool
    ) -> list[SliceOut]:
        """Send a partial sum to the parent, unless another replica's part has made it not finite."""
        if is_finite or not self._is_finite:
            return [SliceOut(role.parent, AllReducePhase.PARTIAL, chunk, result)]
        self._blame_largest(chunk, role, parts)
        return []

    def _added(self, chunk: int, role: ChunkRole, parts: dict[str, Chunk], stored: _StoredSum) -> list[SliceOut]:
        """Finish a chunk that this replica has summed, and send the sum back, or blame whoever has spoilt it."""
        if self._finish(chunk, stored):
            return [] if self._swaps else self._returned(chunk, role)
        self._blame_largest(chunk, role, parts)
        return []

    def _blame_largest(self, chunk: int, role: ChunkRole, parts: dict[str, Chunk]) -> None:
        """A sum is not finite although the own values are. Blame the replica whose part has the largest value."""
        others = [peer for peer in role.terms if peer != self._me]
        self.spoilt_by = max(others, key=lambda peer: _largest(self._format.values(chunk, parts[peer])))

    def _returned(self, chunk: int, role: ChunkRole) -> list[SliceOut]:
        """Return the result of a chunk for those whose parts this replica has added."""
        result = self._result(chunk)
        receivers = (*role.terms, *role.listeners)
        return [SliceOut(peer, AllReducePhase.GATHER, chunk, result) for peer in receivers if peer != self._me]

    def _sum(self, chunk: int, peers: Sequence[str], parts: dict[str, Chunk]) -> Chunk:
        """Return the sum of these replicas' parts of a chunk, as it travels."""
        format_ = self._format
        if self._swaps:
            return format_.add(chunk, [parts[peer] for peer in peers])
        terms = (parts[peer] if peer == self._me else format_.values(chunk, parts[peer]) for peer in peers)
        total = next(terms) + next(terms) if len(peers) > 1 else next(terms)
        for term in terms:
            total += term
        return format_.encode(chunk, total, self._key)

    def _store(self, chunk: int, result: Chunk) -> _StoredSum:
        """Measure and hash the sum of a chunk while it is in the cache, and put it into the average if it is finite."""
        target = self.average[self._format.span(chunk)]
        # Decoding straight into the average saves a copy.
        is_written = self._format.write_if_finite(chunk, result, target)
        values = target if is_written else self._format.values(chunk, result)
        with np.errstate(invalid="ignore"):
            squares = self._format.squares(values)
        # Copy it, because a link is not read while many of its received messages are kept.
        code = result.copy() if self._format.rounds else None
        stored = _StoredSum(digest(result), squares, code, None if math.isfinite(squares) else values)
        if stored.unwritten is None and not is_written:
            target[:] = values
        return stored

    def _finish(self, chunk: int, stored: _StoredSum) -> bool:
        """Take the sum of a chunk. Return False if it is not finite because of others."""
        spoilt = stored.unwritten is not None and self._is_finite
        if stored.unwritten is not None:
            self.average[self._format.span(chunk)] = stored.unwritten
        self._squares[chunk] = stored.squares
        self._digests[chunk] = stored.digest
        if stored.code is not None:
            self._codes[chunk] = stored.code
        return not spoilt

    @cached_property
    def _is_finite(self) -> bool:
        """Whether the local gradient is finite: not in a diverged run. Only finite sums have replaced any of it."""
        return math.isfinite(self._values.min()) and math.isfinite(self._values.max())


def _largest(values: Float32) -> float:
    """Return the largest magnitude; infinity if a value is no number."""
    return float(np.nan_to_num(np.abs(values), nan=np.inf, posinf=np.inf).max(initial=0.0))
