"""Who sends a chunk to whom in a stage whose replicas are too many for each to have a link to every other.

The replicas fill the rows of a grid, in their order. A chunk belongs to one cell. In each row, the replica in that
cell's column adds the row's values and sends the sum to the owner. The result returns on the same links. So a replica
talks to its row and its column, and sends about twice its vector, as with a single level.
If that is still too many links, the grid has a further dimension.

The replicas that are left over join the rows in turn. They add nothing, so they send their vector only once. The leader
leaves those with slow uplinks over.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import accumulate
from operator import mul

from actors.steps.averaging.ownership import MAX_WEIGHT, WORTHWHILE, sent_vectors
from actors.steps.consensus.flow_orders import MOST_FLOWING_PARTS
from actors.steps.large_mesh.size import averaging_links
from actors.steps.shared.step_state import StepContext


@dataclass(frozen=True)
class Grid:
    """Replicas are named by their places in the group."""

    replicas: int
    sides: tuple[int, ...]
    """Cells of a row, of a column, and so on: one number for each level."""

    @cached_property
    def cells(self) -> int:
        """Replicas that add chunks."""
        return math.prod(self.sides)

    @property
    def rows(self) -> int:
        """The number of rows, over all further dimensions."""
        return self.cells // self.sides[0]

    @property
    def links(self) -> int:
        """Of one replica at most."""
        return sum(side - 1 for side in self.sides) + math.ceil((self.replicas - self.cells) / self.rows)

    @cached_property
    def _strides(self) -> tuple[int, ...]:
        return tuple(accumulate(self.sides[:-1], mul, initial=1))

    def owner(self, chunk: int) -> int:
        """Return who makes the final sum of a chunk."""
        return chunk % self.cells

    def parent(self, place: int, chunk: int) -> tuple[int, int] | None:
        """Return the level on which a replica passes a chunk on, and to whom; None for the owner."""
        owner = self.owner(chunk)
        row = self.sides[0]
        if place >= self.cells:
            return 0, (place - self.cells) % self.rows * row + owner % row
        for level, (side, stride) in enumerate(zip(self.sides, self._strides, strict=True)):
            if steps := owner // stride % side - place // stride % side:
                return level, place + steps * stride
        return None

    def children(self, place: int, chunk: int) -> dict[int, int]:
        """Return those that pass a chunk on to a replica -> on which level."""
        parent = self.parent(place, chunk)
        found: dict[int, int] = {}
        for level in range(len(self.sides) if parent is None else parent[0]):
            side = self.sides[level]
            stride = self._strides[level]
            first = place - place // stride % side * stride
            found |= {other: level for other in range(first, first + side * stride, stride) if other != place}
            if level == 0:
                found |= dict.fromkeys(range(self.cells + place // side, self.replicas, self.rows), 0)
        return found


def grid_of(context: StepContext, replicas: int) -> Grid | None:
    """Return the grid for a round of this many replicas; None where a single level keeps within the bound on links."""
    return grid_for(replicas, averaging_links(context))


def flowing_grid_of(context: StepContext, parts: int) -> Grid | None:
    """Return the same for a flowing round. Only a single level has holders that add, checked sums and a trace."""
    if parts <= MOST_FLOWING_PARTS:
        return None
    return grid_of(context, parts)


GridChoice = Callable[[StepContext, int], Grid | None]


def seated(
    context: StepContext,
    group: Sequence[str],
    weights: tuple[int, ...],
    listeners: Collection[str] = (),
    grid_of: GridChoice = grid_of,
) -> tuple[tuple[str, ...], Grid | None]:
    """Return the replicas of a round in the order of their places, and their grid if they need one."""
    if listeners:  # they are left over in any grid, and make none necessary
        senders = {peer: weight for peer, weight in zip(group, weights, strict=True) if peer not in listeners}
        places, grid = seated(context, list(senders), tuple(senders.values()), grid_of=grid_of)
        if grid is None:
            return tuple(group), None
        return (*places, *sorted(listeners)), replace(grid, replicas=len(group))
    grid = grid_of(context, len(group))
    if grid is None:
        return tuple(group), None
    return with_left_over(grid, group, weights)


def with_left_over(grid: Grid, group: Sequence[str], weights: tuple[int, ...]) -> tuple[tuple[str, ...], Grid]:
    """Return places and grid in which the replicas of weight 0 add nothing. They may be half of all at most."""
    if len(weights) != len(group) or not 0 < 2 * weights.count(0) <= len(group):
        return tuple(group), grid
    adding = [peer for peer, weight in zip(group, weights, strict=True) if weight]
    sides = (len(adding) // grid.rows, *grid.sides[1:])
    if sides[0] < 2:
        return tuple(group), grid
    slow = [peer for peer, weight in zip(group, weights, strict=True) if not weight]
    return (*adding, *slow), replace(grid, sides=sides)


@lru_cache(maxsize=64)
def grid_for(replicas: int, links: int) -> Grid | None:
    """Return the grid with the fewest levels that needs at most `links`, else the one that needs the fewest.

    None if each replica can have a link to every other, or if `links` is 0.
    """
    if not links or replicas - 1 <= links:
        return None
    found = []
    for levels in range(2, replicas.bit_length()):
        side = round(replicas ** (1 / levels))
        found.append(Grid(replicas, (replicas // side ** (levels - 1), *(side,) * (levels - 1))))
    found = [grid for grid in found if grid.sides[0] > 1]
    return min(found, key=lambda grid: max(grid.links, links), default=None)


def grid_time(rates: Sequence[float], left_over: int) -> float:
    """Return the time for a vector of size 1 in a grid that leaves the slowest replicas over. `rates` ascend."""
    return max(1 / rates[0], sent_vectors(1 / (len(rates) - left_over), len(rates)) / rates[left_over])


def grid_weights(rates: Sequence[float]) -> tuple[int, ...]:
    """Return the weights for a grid: 0 for the replicas that should add nothing; none if that gains too little."""
    ascending = sorted(rates)
    left_over = min(range(len(rates) // 2 + 1), key=lambda count: grid_time(ascending, count))
    if grid_time(ascending, left_over) >= WORTHWHILE * grid_time(ascending, 0):
        return ()
    return tuple(MAX_WEIGHT * (rate >= ascending[left_over]) for rate in rates)
