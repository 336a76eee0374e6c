"""Searches for the blocks that each lab may hold, so that the labs that have cards train fastest on average.

Every majority has all blocks if each block has one more holder than there are labs outside a majority. The search
begins with regular patterns that have this property where the limit allows. It then moves single blocks between labs.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from itertools import combinations, permutations

import numpy as np
import numpy.typing as npt

from orchestrator.planning.layouts.placement import Floats
from orchestrator.planning.majorities.parts import POWER, LabParts
from orchestrator.planning.majorities.pipelines import Holdings, Pipelines
from sharding.plan.partition import is_within

RESERVED_WEIGHT = 0.5
"""The cut of all labs counts as if they were together for this much more of the time, since they may reserve it."""
_MOST_GROUPS = 6
"""With at most this many groups of holders, each group gets a range, and all orders of the ranges are tried."""
_ROTATIONS = 4
_MOST_TRIALS = 600
_WORK = 400_000_000
"""The additions of all trials together: about two seconds."""


def majority_of(labs: int) -> int:
    """Return the fewest labs that may train."""
    return labs // 2 + 1


def members(labs: int) -> npt.NDArray[np.bool_]:
    """Return whether each set has each lab, with the shape [sets, labs]."""
    found: npt.NDArray[np.bool_] = (np.arange(2**labs)[:, None] >> np.arange(labs)) % 2 == 1
    return found


class HoldingSearch:
    """The search within one limit.

    Args:
        parts: of each lab.
        shares: of the model, by block. The first one includes the embedding, and the last one the head.
        limit: the largest share of a lab.
        held: the blocks that the labs have held before. They keep them.
        time_shares: the share of the time for which each lab has its cards.
    """

    def __init__(
        self, parts: Sequence[LabParts], shares: Floats, limit: float, held: Holdings, time_shares: Sequence[float]
    ) -> None:
        self._parts = parts
        self._shares = shares
        self._limit = limit
        self._held = held
        self._labs, self._blocks = held.shape
        self._copies = self._labs - majority_of(self._labs) + 1
        self._members = members(self._labs)
        self._is_majority = self._members.sum(1) >= majority_of(self._labs)
        self._weights = np.where(self._members, time_shares, 1 - np.array(time_shares)).prod(1)
        self._weights[-1] += RESERVED_WEIGHT

    def serves_all(self) -> bool:
        """Whether `best` is sure to give every majority a cut. This takes a fraction of its time."""
        covering = (start for start in self._starts() if start.sum(0).min() >= self._copies)
        return any(self._merit(start)[0] for start in covering)

    def best(self) -> Holdings:
        """Return the best holdings that it finds. Equal arguments give equal ones."""
        merit, holdings = max(((self._merit(start), start) for start in self._starts()), key=lambda pair: pair[0])
        work = 3**self._labs * self._labs * (self._limit * self._blocks + 2) ** 2
        draw = random.Random(0)
        tried = {holdings.tobytes()}
        for _ in range(min(_MOST_TRIALS, int(_WORK / work))):
            changed = self._changed(holdings, draw)
            if changed.tobytes() in tried:
                continue
            tried.add(changed.tobytes())
            if (changed_merit := self._merit(changed)) >= merit:  # an equal one may lead to a better one
                merit = changed_merit
                holdings = changed
        return holdings

    def _merit(self, holdings: Holdings) -> tuple[bool, float, int]:
        """Return whether all majorities can train, their mean speed, and how well the blocks are covered."""
        speeds = self._is_majority * Pipelines(self._parts, holdings).costs ** (-1 / POWER)
        for lab in range(self._labs):  # a set may leave a lab out
            having = np.flatnonzero(self._members[:, lab])
            speeds[having] = np.maximum(speeds[having], speeds[having - 2**lab])
        covered = int(np.minimum(holdings.sum(0), self._copies).sum())
        # Equal labs tie, and the last digits depend on the processor.
        return bool(speeds[self._is_majority].all()), float(f"{self._weights @ speeds:.9e}"), covered

    def _fits(self, blocks: npt.NDArray[np.bool_]) -> bool:
        return is_within(float(self._shares @ blocks), self._limit)

    # Patterns

    def _starts(self) -> Iterator[Holdings]:
        patterns = [*self._rings(), *self._by_groups(), self._filled()]
        yield from {pattern.tobytes(): pattern for pattern in patterns}.values()

    def _rings(self) -> Iterator[Holdings]:
        """Yield holdings that are arcs of a ring of the blocks: evenly spaced, and each beginning where one ends."""
        ends = np.cumsum(self._shares)
        # A lab that has held blocks gets an arc near them.
        order = sorted(range(self._labs), key=lambda lab: (not self._held[lab].any(), self._held[lab].argmax()))
        for rotation in range(_ROTATIONS):
            spaced = self._held.copy()
            following = self._held.copy()
            firsts = np.searchsorted(ends, (np.arange(self._labs) - rotation / _ROTATIONS) / self._labs % 1 + 1e-6)
            first = int(firsts[0])
            for place, lab in enumerate(order):
                self._extend(spaced[lab], self._ring_from(int(firsts[place])))
                first += self._extend(following[lab], self._ring_from(first))
            yield spaced
            yield following

    def _ring_from(self, first: int) -> list[int]:
        return [(first + step) % self._blocks for step in range(self._blocks)]

    def _extend(self, own: npt.NDArray[np.bool_], blocks: Sequence[int]) -> int:
        """Give a lab these blocks, one after the other, as far as its share allows. Return how many it has."""
        for count, block in enumerate(blocks):
            if not own[block]:
                own[block] = True
                if not self._fits(own):
                    own[block] = False
                    return count
        return len(blocks)

    def _by_groups(self) -> Iterator[Holdings]:
        """Yield holdings with a range for each group of holders. Any majority can then share the work evenly."""
        groups = list(combinations(range(self._labs), self._copies))
        if len(groups) > _MOST_GROUPS:
            return
        middles = np.cumsum(self._shares) - self._shares / 2
        range_of = (middles * len(groups)).astype(int)
        seen = set()
        for order in permutations(groups):
            pattern = np.array([[lab in order[place] for place in range_of] for lab in range(self._labs)])
            kind = tuple(sorted(row.tobytes() for row in pattern))  # the search exchanges labs
            if kind not in seen:
                seen.add(kind)
                holdings = self._held.copy()
                for own, wanted in zip(holdings, pattern, strict=True):
                    self._extend(own, np.flatnonzero(wanted).tolist())
                yield holdings

    def _filled(self) -> Holdings:
        """Return holdings in which the labs with room took the blocks that had the fewest holders."""
        holdings = self._held.copy()
        for lab in sorted(range(self._labs), key=lambda lab: -self._held[lab].sum()):
            distances = np.abs(np.arange(self._blocks)[:, None] - np.flatnonzero(self._held[lab]))
            nearness = distances.min(1, initial=self._blocks)
            self._extend(holdings[lab], np.lexsort((nearness, holdings.sum(0))).tolist())
        return holdings

    # Changes

    def _changed(self, holdings: Holdings, draw: random.Random) -> Holdings:
        """Return holdings in which two labs have changed places, or one has got a further block."""
        changed = holdings.copy()
        lab, other = draw.sample(range(self._labs), 2)
        if draw.random() < 0.15 and not self._held[[lab, other]].any():
            changed[[lab, other]] = holdings[[other, lab]]
            return changed
        beside = np.flatnonzero(_beside(changed[lab]) if changed[lab].any() else ~changed[lab]).tolist()
        if not beside:
            return holdings
        waiting = [(lab, draw.choice(beside))]
        # A lab that is above its share then gives up a block, which a neighbour takes if it has too few holders.
        for _ in range(2 * self._labs):
            if not waiting:
                break
            lab, taken = waiting.pop()
            changed[lab, taken] = True
            while not self._fits(changed[lab]):
                edges = np.flatnonzero(_edges(changed[lab]) & ~self._held[lab]).tolist()
                if not (edges := [block for block in edges if block != taken]):
                    return holdings
                dropped = draw.choice(edges)
                changed[lab, dropped] = False
                takers = [one for one in range(self._labs) if one != lab and _beside(changed[one])[dropped]]
                if takers and changed[:, dropped].sum() < self._copies:
                    waiting.append((draw.choice(takers), dropped))
        return changed


def _beside(own: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
    """Return the blocks that would lengthen one of a lab's ranges."""
    before, after = _neighbours(own)
    return ~own & (before | after)


def _edges(own: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
    """Return the first and the last block of each of a lab's ranges."""
    before, after = _neighbours(own)
    return own & ~(before & after)


def _neighbours(own: npt.NDArray[np.bool_]) -> tuple[npt.NDArray[np.bool_], npt.NDArray[np.bool_]]:
    """Return whether a lab has the block before each, and the one after it, in a ring. `np.roll` is far slower."""
    ring = np.concatenate((own[-1:], own, own[:1]))
    return ring[:-2], ring[2:]
