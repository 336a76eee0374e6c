"""The average of a flowing round, in float64 and in one place. It shares only chunks and seats with the product."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.large_mesh.grid import Grid, flowing_grid_of, seated
from actors.steps.shared.arrays import chunk_size
from actors.steps.shared.step_state import StepContext

Vector = npt.NDArray[np.float64]
Weighted = tuple[Vector, int]
"""A movement of the weights, and the microbatches that have led to it."""


def clipping_limit(parts: Sequence[Weighted]) -> float:
    """Return the lower median length of the movements. Those with less than a quarter of the mean work have no say."""
    work = sum(count for _, count in parts)
    lengths = sorted(float(np.linalg.norm(moved)) for moved, count in parts if 4 * count * len(parts) >= work)
    return lengths[(len(lengths) - 1) // 2]


def clipped_mean(parts: Sequence[Weighted]) -> Weighted:
    """Shorten each movement to the `clipping_limit`, and weight it by its work."""
    work = sum(count for _, count in parts)
    limit = clipping_limit(parts)
    mean = np.zeros_like(parts[0][0])
    for moved, count in parts:
        if moved.any():
            mean += moved * min(1.0, limit / float(np.linalg.norm(moved))) * count / work
    return mean, work


@dataclass(frozen=True)
class OrderedAverage:
    """One attempt of a stage at its average."""

    counts: dict[str, int]
    """Name -> microbatches of each replica, in the order of their seats."""
    grid: Grid | None
    cut_for: int
    first_chunk: int
    """The chunks before this one are those of earlier attempts."""

    @classmethod
    def of(cls, context: StepContext, order: StartAveraging) -> OrderedAverage:
        """Return what an order asks of this participant's stage."""
        stage = context.me.stage
        attempt = order.attempt_of(stage)
        assert order.flow is not None and attempt is not None
        parts = order.flow.parts[stage]
        counts = dict(zip(order.groups[stage], parts.counts, strict=True))
        listeners = [peer for peer in counts if not counts[peer]]
        seats, grid = seated(context, list(counts), order.weights_of(stage), listeners, flowing_grid_of)
        return cls({context.name(peer): counts[peer] for peer in seats}, grid, parts.cut_for, attempt.chunks)

    @property
    def senders(self) -> dict[str, int]:
        """Name -> microbatches of the replicas with a part."""
        return {name: count for name, count in self.counts.items() if count}

    def chunks(self, moved: Mapping[str, Vector], cut_for: int) -> list[Vector]:
        """Return the chunks of the average, if the senders have moved this far."""
        length = len(next(iter(moved.values())))
        size = chunk_size(length, cut_for)
        found = []
        for chunk, first in enumerate(range(0, length, size)):
            parts = {
                seat: (moved[name][first : first + size], count)
                for seat, (name, count) in enumerate(self.counts.items())
                if count
            }
            if self.grid is None:
                found.append(clipped_mean(list(parts.values()))[0])
            else:
                found.append(_passed_on(self.grid, self.grid.owner(chunk), chunk, parts)[0])
        return found


def _passed_on(grid: Grid, seat: int, chunk: int, parts: Mapping[int, Weighted]) -> Weighted:
    """Return what a seat makes of a chunk. Each level of a grid clips the means of the level below."""
    mean = parts[seat]
    children = grid.children(seat, chunk)
    for level in range(len(grid.sides)):
        below = [_passed_on(grid, child, chunk, parts) for child in parts if children.get(child) == level]
        mean = clipped_mean([mean, *below])
    return mean
