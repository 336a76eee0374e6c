"""The best pipeline of every set of labs, by dynamic programming.

A state says how much of each lab a pipeline has used so far: nothing, its first half, or all. With the number of blocks
that are served, that is all on which the rest of the pipeline depends. So one pass answers for all sets of labs.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, lru_cache

import numpy as np
import numpy.typing as npt

from orchestrator.planning.layouts.placement import Floats
from orchestrator.planning.majorities.parts import LabParts, Part

Holdings = npt.NDArray[np.bool_]
"""Whether each lab may hold each block, with the shape [labs, blocks]."""
Numbers = npt.NDArray[np.int64]

_UNUSED, _HALF, _ALL = range(3)
_BATCH_VALUES = 1 << 16
"""The sums of one batch of moves stay in the processor's cache."""


@dataclass(frozen=True)
class _Move:
    """A part of a lab joins the pipeline."""

    lab: int
    before: int
    after: int
    part: Part
    positions: Numbers
    """Where the lab's ranges may begin or end."""
    costs: Floats
    """Those of the part between these positions, and infinity where the lab may not hold all blocks."""

    @property
    def offset(self) -> int:
        """What it adds to the number of a state."""
        return int((self.after - self.before) * 3**self.lab)


class Pipelines:
    """The best pipelines within some holdings. A set of labs is a number with a bit for each."""

    def __init__(self, parts: Sequence[LabParts], holdings: Holdings) -> None:
        labs, blocks = holdings.shape
        self._labs = labs
        self._moves = [move for lab, own in enumerate(parts) for move in _moves(lab, own, holdings[lab].tobytes())]
        self._reached = np.full((3**labs, blocks + 1), math.inf)
        self._reached[0, 0] = 0.0
        if self._moves:
            self._advance()
        self.costs = np.full(2**labs, math.inf)
        """For each set, the cost of its best pipeline in which each of its labs has a stage."""
        np.minimum.at(self.costs, _sets(labs), self._reached[:, -1])

    def _advance(self) -> None:
        """Make every move from every state. Those of a level do not depend on each other, and are made at once."""
        widest = max(len(move.positions) for move in self._moves)
        positions = np.zeros((len(self._moves), widest), dtype=np.int64)
        costs = np.full((widest, len(self._moves), widest), math.inf)  # numpy reduces the first axis fastest
        for number, move in enumerate(self._moves):
            width = len(move.positions)
            positions[number, :width] = move.positions
            costs[:width, number, :width] = move.costs
        offsets = np.array([move.offset for move in self._moves])
        batch = max(1, _BATCH_VALUES // widest**2)
        for level in _levels(self._labs, tuple((move.lab, move.before) for move in self._moves)):
            for first in range(0, len(level), batch):
                states, moves = level[first : first + batch].T
                places = positions[moves]
                sums = costs.take(moves, axis=1)
                sums += self._reached[states, places.T][:, :, None]
                targets = (states + offsets[moves])[:, None] * self._reached.shape[1] + places
                np.minimum.at(self._reached.reshape(-1), targets.ravel(), sums.min(0).ravel())

    def ranges(self, labs: int) -> list[tuple[Part, int, int]]:
        """Return the parts of a set's best pipeline, each with its first block and its end. There must be one."""
        state = int(np.argmin(np.where(_sets(self._labs) == labs, self._reached[:, -1], math.inf)))
        end = self._reached.shape[1] - 1
        found = []
        while state:
            choices = []
            for move in self._moves:
                if _usage(self._labs)[state, move.lab] == move.after and end in move.positions:
                    column = move.costs[:, np.searchsorted(move.positions, end)]
                    costs = self._reached[state - move.offset, move.positions] + column
                    choices.append((costs.min(), int(move.positions[costs.argmin()]), move))
            _, first, move = min(choices, key=lambda choice: choice[0])
            found.append((move.part, first, end))
            state -= move.offset
            end = first
        return found[::-1]


@lru_cache(maxsize=64)  # a trial of the search leaves most labs as they were
def _moves(lab: int, parts: LabParts, row: bytes) -> list[_Move]:
    """Return the moves of a lab, given its row of the holdings."""
    held = np.frombuffer(row, dtype=np.bool_)
    if not held.any():
        return []
    positions = np.flatnonzero(np.append(held, False) | np.append(False, held))
    lacking = np.append(0, np.cumsum(~held))[positions]
    ways = [(_UNUSED, _ALL, parts.whole)]
    if parts.halves is not None:
        ways += [(_UNUSED, _HALF, parts.halves[0]), (_HALF, _ALL, parts.halves[1])]
    moves = []
    for before, after, part in ways:
        costs = np.where(lacking[:, None] == lacking, part.costs[positions[:, None], positions], math.inf)
        moves.append(_Move(lab, before, after, part, positions, costs))
    return moves


@cache
def _usage(labs: int) -> Numbers:
    """Return how much of each lab each state has used."""
    usage: Numbers = np.arange(3**labs)[:, None] // 3 ** np.arange(labs) % 3
    return usage


@cache
def _sets(labs: int) -> Numbers:
    """Return the set of the labs that each state has used."""
    sets: Numbers = (_usage(labs) > _UNUSED) @ 2 ** np.arange(labs)
    return sets


@lru_cache(maxsize=16)
def _levels(labs: int, moves: tuple[tuple[int, int], ...]) -> list[Numbers]:
    """Return rows of a state and a move that it allows, by the halves that the state has used in all.

    `moves` has the lab of each, and how much of it a state must have used.
    """
    usage = _usage(labs)
    allowed = np.argwhere(np.stack([usage[:, lab] == used for lab, used in moves], axis=1))
    return [allowed[usage.sum(1)[allowed[:, 0]] == level] for level in range(2 * labs)]
