"""A flat vector of all parameters, of which each rank holds a contiguous part.

Gradients are summed and exported in this form. `RankParts` holds no values: it finds each parameter in the parts, adds
to the parts, and gathers whole parameters from them. The parts' borders ignore those of the parameters.

With parameters a, b and c of 5, 3 and 2 elements, and three ranks:

    | rank 0: a0 a1 a2 a3 | rank 1: a4 b0 b1 b2 | rank 2: c0 c1 |

Here `common("b", 1)` is `(slice(1, 4), slice(0, 3))`, and `padded_length` is 4.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.engine.host_copies import copy_values
from sharding.engine.redistribution import gather_whole
from sharding.parallel.pieces import Piece


class RankParts:
    """Rank r holds elements r*ceil(n/world_size) to (r+1)*ceil(n/world_size).

    Args:
        shapes: the shape of every parameter, in the order of the vector.
        world_size: number of ranks.
        rank: this rank's number.
        processes: the ranks' process group; None: all processes.
    """

    def __init__(
        self,
        shapes: Mapping[str, tuple[int, ...]],
        world_size: int,
        rank: int,
        processes: dist.ProcessGroup | None = None,
    ) -> None:
        self._shapes = dict(shapes)
        self._world_size = world_size
        self._rank = rank
        self._processes = processes
        self._begins: dict[str, int] = {}
        total = 0
        for name, shape in self._shapes.items():
            self._begins[name] = total
            total += math.prod(shape)
        size = -(-total // world_size)  # rounded up
        self.padded_length = size
        """The length of the longest part."""
        self._parts = [(min(total, r * size), min(total, (r + 1) * size)) for r in range(world_size)]
        """First element of each rank, and the one after its last."""

    @property
    def length(self) -> int:
        """Number of elements of this rank's part."""
        start, end = self._parts[self._rank]
        return end - start

    @property
    def rank(self) -> int:
        """This rank's number."""
        return self._rank

    @property
    def is_divided(self) -> bool:
        """Whether there are several ranks."""
        return self._world_size > 1

    def common(self, name: str, rank: int | None = None) -> tuple[slice, slice]:
        """Return where a rank's part and a parameter have common elements: in the part, and in the flat parameter."""
        start, end = self._parts[self._rank if rank is None else rank]
        begin = self._begins[name]
        first = max(begin, start)
        last = max(first, min(begin + math.prod(self._shapes[name]), end))
        return slice(first - start, last - start), slice(first - begin, last - begin)

    def layout(self, names: Iterable[str]) -> dict[str, list[Piece]]:
        """Return the piece that each rank has of these parameters."""
        layout = {}
        for name in names:
            ranges = (self.common(name, rank)[1] for rank in range(self._world_size))
            layout[name] = [Piece(of_parameter.start, of_parameter.stop) for of_parameter in ranges]
        return layout

    def add(self, part: Tensor, name: str, values: Tensor, *, to_zero: bool = False) -> None:
        """Add the flat values that all ranks have for a parameter to the parts of the ranks. A collective call.

        to_zero: the parts count as zero, whatever they hold.
        """
        for rank in range(self._world_size):
            of_part, of_parameter = self.common(name, rank)
            piece = values[of_parameter]
            if len(piece) and self._world_size > 1:
                piece = piece.to(part.dtype, copy=True)  # the sum is built in place
                dist.reduce(piece, group=self._processes, group_dst=rank)
            if rank == self._rank:
                own = part[of_part]
                torch.add(piece, 0.0 if to_zero else own, out=own)

    def all_gather(
        self, part: Tensor, names: Iterable[str] | None = None, device: str | None = None
    ) -> Iterator[tuple[str, Tensor]]:
        """Yield `whole` of these parameters, or of all, in the vector's order. They travel in buckets."""
        names = self._shapes if names is None else names
        if self._world_size == 1:
            return ((name, self.whole(part, name)) for name in names)
        gathered = gather_whole(
            self.layout(names),
            lambda name: part[self.common(name)[0]],
            self._rank,
            device or part.device,
            self._processes,
        )
        return ((name, values.view(self._shapes[name])) for name, values in gathered)

    def whole(self, part: Tensor, name: str, device: str | None = None) -> Tensor:
        """Return one parameter in full; with one rank, a view of `part`. A collective call.

        device: that several ranks send from, and that has their result; by default that of `part`.
        """
        shape = self._shapes[name]
        if self._world_size == 1:
            return part[self.common(name)[0]].view(shape)
        full = torch.empty(math.prod(shape), dtype=part.dtype, device=device or part.device)
        for rank in range(self._world_size):
            of_part, of_parameter = self.common(name, rank)
            piece = full[of_parameter]
            if len(piece):
                if rank == self._rank:
                    copy_values(piece, part[of_part])
                dist.broadcast(piece, group=self._processes, group_src=rank)
        return full.view(shape)
