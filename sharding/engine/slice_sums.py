"""The gradient of a stage whose ranks hold slices of the parameters, with tensor or expert parallelism.

Most elements are on one rank, which has their whole gradient. Only those that several ranks hold have to be added. A
stage's only replica then updates its weights from the slices. Replicas put them together, to average in one order.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from sharding.engine.rank_parts import RankParts
from sharding.engine.redistribution import Redistribution
from sharding.parallel.local_ranks import LocalRanks
from sharding.parallel.pieces import Piece, gather_layout, whole_size
from sharding.parallel.slices import ParameterSlice

DIVIDED_FROM = 1 << 16
"""Each rank adds an equal piece of a parameter with this many values. One rank would otherwise need room for the
embedding's gradients of all ranks. Smaller parameters are not worth so many pieces."""


class SliceSums:
    """Plans how the ranks' sums become one gradient. Making one is a collective call.

    `complete` adds up the elements that several ranks hold, such as a key/value head that they share, and returns a
    `SlicedGradient`. Only if its `flat` is called does `put_together` move all elements into the order of the flat
    vector. *Copies* are the ranks that hold the same slices; `Accumulator` has already added their sums.

    Args:
        slices: what this rank holds of every parameter, in the order of the flat vector.
        held: how the copies of this rank divide the sum of these slices.
        exported: how all ranks divide the vector of whole parameters.
        ranks: the local ranks.
        device: where the sums are.
    """

    def __init__(
        self,
        slices: Mapping[str, ParameterSlice],
        held: RankParts,
        exported: RankParts,
        ranks: LocalRanks,
        device: torch.device,
    ) -> None:
        self._held = held
        self._exported = exported
        self._device = device
        own = {}
        for name, slice_ in slices.items():
            _, of_parameter = held.common(name)
            # Unless their gradients are partial, all tensor parallel ranks have the same one, so only the first counts.
            counts = slice_.partial_gradient or ranks.tensor.rank == 0
            own[name] = Piece.of(slice_, of_parameter.start, of_parameter.stop) if counts else Piece()
        sources = gather_layout(own, ranks.world_size, device)
        # `added` says which rank adds up each element of the parameters whose pieces overlap.
        overlapping = [name for name, pieces in sources.items() if sum(map(len, pieces)) > whole_size(pieces)]
        added = exported.layout(overlapping)
        for name in overlapping:
            if math.prod(shape := slices[name].shape) >= DIVIDED_FROM:
                added |= RankParts({name: shape}, ranks.world_size, ranks.rank).layout([name])
        self.layout = sources | added
        """Which rank has the gradient of each element after `complete`."""
        self._complete_here = [name for name, piece in own.items() if piece and name not in added]
        self._add = Redistribution(sources, added, ranks.rank, device, adds=True)
        self._to_parts = Redistribution(self.layout, exported.layout(slices), ranks.rank, device)

    def complete(self, total: Tensor) -> SlicedGradient:
        """Return the gradient, given this rank's part of the sum of its slices. A collective call."""

        def summed(name: str) -> Tensor:
            return total[self._held.common(name)[0]]

        pieces = {name: summed(name) for name in self._complete_here}
        for name, values in self._add.run(summed):
            pieces[name] = values.clone()  # the next bucket may overwrite them
        return SlicedGradient(self, pieces)

    def put_together(self, pieces: Mapping[str, Tensor]) -> Tensor:
        """Return this rank's part of the vector of whole parameters. A collective call."""
        part = torch.empty(self._exported.length, dtype=torch.float32, device=self._device)
        for name, values in self._to_parts.run(pieces.__getitem__):
            part[self._exported.common(name)[0]] = values
        return part


@dataclass(frozen=True)
class SlicedGradient:
    """This rank's share of a gradient, of which each element is on exactly one rank."""

    sums: SliceSums
    pieces: Mapping[str, Tensor]
    """The flat values of each piece of `sums.layout` that is not empty. Most are views of the accumulated sum."""

    def flat(self) -> Tensor:
        """Return this rank's part of the vector of whole parameters. A collective call."""
        return self.sums.put_together(self.pieces)
