"""Gradient accumulation over the microbatches of a step, and the order in which participants exchange gradients.

That order is one flat fp32 vector of all parameters of the stage, in the order of the module, of which each local rank
has a part. It does not depend on the layout, so that dissimilar participants can average.

During the step, a rank accumulates the parameters as it holds them: whole, or slices with tensor parallelism. Slices
are put together once in a step, by `export`. With several data parallel ranks, the gradient of each parameter goes to
the ranks that keep it as soon as it is computed, so no rank ever has the gradient of the whole stage.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from sharding.accelerators import with_float64
from sharding.engine.rank_parts import RankParts
from sharding.optimizers.reproducible import CHUNK, chunks
from sharding.parallel.local_ranks import LocalRanks
from sharding.parallel.slices import ParameterSlice


class Accumulator:
    """This rank's part of the sum of the counted microbatches' gradients.

    Args:
        slices: what this rank holds of every parameter, in the order of the flat vector.
        ranks: the local ranks.
        device: where the sum is stored.
    """

    def __init__(self, slices: Mapping[str, ParameterSlice], ranks: LocalRanks, device: str) -> None:
        self._slices = dict(slices)
        self._ranks = ranks
        sizes = {name: one.sizes for name, one in slices.items()}
        self._held = RankParts(sizes, ranks.data_parallel, ranks.data_rank, ranks.same_slices)
        self._exported = RankParts({name: one.shape for name, one in slices.items()}, ranks.world_size, ranks.rank)
        self._sum = torch.empty(self._held.length, dtype=torch.float32, device=device)
        self._cleared = set(slices)
        """Parameters whose sum is zero, although that is not written yet: their first gradient overwrites it."""

    def add(self, name: str, gradient: Tensor) -> None:
        """Add one microbatch's gradient of what this rank holds of a parameter. A collective call."""
        self._held.add(self._sum, name, gradient.detach().reshape(-1), to_zero=name in self._cleared)
        self._cleared.discard(name)

    def add_product(self, name: str, left: Tensor, right: Tensor) -> None:
        """Add the product of two fp32 matrices as a gradient, without storing it. For one data parallel rank."""
        assert not self._held.is_divided
        self._held.whole(self._sum, name).addmm_(left, right, beta=int(name not in self._cleared))
        self._cleared.discard(name)

    def export(self) -> Tensor:
        """Return this rank's part of the vector of whole parameters. A collective call.

        It may be the sum itself: copy it before the sum changes, and `clear` any parameter that you write to.
        """
        while self._cleared:
            self._sum[self._held.common(self._cleared.pop())[0]].zero_()
        tensor = self._ranks.tensor
        if tensor.size == 1:
            return self._sum
        part = torch.empty(self._exported.length, dtype=torch.float32, device=self._sum.device)
        for name, gradient in self._held.all_gather(self._sum):
            held = self._slices[name]
            whole = torch.zeros(held.shape, dtype=torch.float32, device=self._sum.device)
            if held.partial_gradient or tensor.rank == 0:
                held.of(whole).copy_(gradient)
            dist.all_reduce(whole, group=tensor.processes)
            here, there = self._exported.common(name)
            part[here] = whole.view(-1)[there]
        return part

    def all_gather(self, average: Tensor) -> Iterator[tuple[str, Tensor]]:
        """Yield the averaged gradient of each whole parameter. A collective call.

        average: this rank's part of the vector of whole parameters, as `export` returns it.
        """
        return self._exported.all_gather(average)

    @property
    def parts(self) -> RankParts:
        """How the vector of whole parameters is divided among the ranks."""
        return self._exported

    def norm(self, part: Tensor) -> float:
        """Return the norm of the vector of which `part` is this rank's part. A collective call."""
        squares = with_float64(part.new_zeros(())).double()
        for (chunk,) in chunks(part):
            squares += with_float64(torch.linalg.vector_norm(chunk)).double().square()
        if self._ranks.world_size > 1:
            dist.all_reduce(squares)
        return float(squares.sqrt())

    def clear(self, names: Iterable[str] | None = None) -> None:
        """Set the sum to zero: that of these parameters, or all of it."""
        self._cleared.update(self._slices if names is None else names)


def sum_of_squares(values: Tensor) -> float:
    """Return the sum of the squares of a flat tensor, computed in float64."""
    if values.is_cpu:  # numpy's operations start faster, so that its chunks can stay in the cache
        array = values.numpy()
        size = CHUNK["cpu"]
        wide = (array[begin : begin + size].astype(np.float64) for begin in range(0, len(array), size))
        return sum((float(np.dot(one, one)) for one in wide), 0.0)
    norms = (torch.linalg.vector_norm(with_float64(chunk), dtype=torch.float64) for (chunk,) in chunks(values))
    return float(sum(norm.square() for norm in norms))
