"""Sums the gradients of a step's microbatches, and returns the sum in the order in which participants exchange it.

That order is one flat fp32 vector of all whole parameters of the stage, in the order of the module. It does not depend
on the layout, so that dissimilar participants can average. Each local rank exports one contiguous *part* of it.

During the step, a rank sums the gradients of what it holds: whole parameters, or *slices* of them under tensor or
expert parallelism. Ranks that hold the same slices are *copies*, and have to add their gradients.
`sharding.plan.gradient_sums` chooses between two ways:

- With enough memory, the sum is *whole*: each copy sums all its own gradients, and `total` adds the copies' sums with
  one reduce-scatter.
- Otherwise a copy stores only its part of the sum, and `GradientBuckets` brings it every microbatch's gradients.

After that, `SliceSums` completes the gradients of slices, once in a step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from sharding.accelerators import with_float64
from sharding.engine.gradient_buckets import GradientBuckets
from sharding.engine.rank_parts import RankParts
from sharding.engine.slice_sums import SlicedGradient, SliceSums
from sharding.optimizers.host_kernels import host_kernels
from sharding.optimizers.reproducible import CHUNK, chunks
from sharding.parallel.collectives import sum_rows
from sharding.parallel.local_ranks import LocalRanks
from sharding.parallel.slices import ParameterSlice
from sharding.plan.gradient_sums import GradientSums

LEAST_MEMORY = GradientSums()


class Accumulator:
    """This rank's part of the sum of the counted microbatches' gradients.

    `_held` divides this rank's slices among its copies, `_exported` divides the whole parameters among all ranks, and
    `_kept_parts` finds a parameter in the buffer `_kept`. On the second of three copies, that buffer is:

        whole sum:  | copy 0's part | copy 1's part (`_sum`) | copy 2's part | padding |
        buckets:                    | copy 1's part (`_sum`) |

    The buffer is zeroed lazily: `_cleared` and `_sent` name the parameters whose stored values are stale.

    Args:
        slices: what this rank holds of every parameter, in the order of the flat vector.
        ranks: the local ranks.
        device: where the sum is stored.
        sums: what a data parallel rank keeps; the same on all ranks. By default, that needs the least memory.
    """

    def __init__(
        self, slices: Mapping[str, ParameterSlice], ranks: LocalRanks, device: str, sums: GradientSums = LEAST_MEMORY
    ) -> None:
        self._slices = dict(slices)
        self._ranks = ranks
        sizes = {name: slice_.sizes for name, slice_ in slices.items()}
        self._held = RankParts(sizes, ranks.copies.size, ranks.copies.rank, ranks.copies.processes)
        self._exported = RankParts(
            {name: slice_.shape for name, slice_ in slices.items()}, ranks.world_size, ranks.rank
        )
        self.is_whole = sums.is_whole or ranks.copies.size == 1
        """Whether this rank sums the gradients of all that it holds, so that adding one sends nothing."""
        self._buckets: GradientBuckets | None = None
        part_length = self._held.padded_length
        if self.is_whole:
            self._kept_parts = RankParts(sizes, 1, 0)
            # `_kept` has the parts of all copies, padded to equal lengths for the reduce-scatter. `_sum` is this
            # rank's.
            self._kept = torch.empty(ranks.copies.size * part_length, dtype=torch.float32, device=device)
            self._kept[self._kept_parts.length :].zero_()
            self._sum = self._kept[ranks.copies.rank * part_length :][: self._held.length]
        else:
            self._kept_parts = self._held
            self._kept = torch.empty(self._held.length, dtype=torch.float32, device=device)
            self._sum = self._kept
            size = min(sums.bucket, ranks.copies.size * part_length)
            self._buckets = GradientBuckets(self._held, self._sum, ranks, size)
        self._cleared = set(slices)
        """Parameters whose sum is zero, although that is not written yet: their first gradient overwrites it."""
        self._sent: set[str] = set()
        """Parameters whose elements outside `_sum` count as zero, since a reduce-scatter gave them to other copies."""
        self._has_unsent = False
        self._slice_sums: SliceSums | None = None

    def add(self, name: str, gradient: Tensor) -> None:
        """Add one microbatch's gradient of what this rank holds of a parameter. A collective call."""
        values = gradient.detach().reshape(-1)
        to_zero = self._begin_to_add(name)
        if self._buckets is None:
            self._kept_parts.add(self._kept, name, values, to_zero=to_zero)
        else:
            self._buckets.add(name, values, to_zero=to_zero)

    def add_product(self, name: str, left: Tensor, right: Tensor) -> None:
        """Add the product of two matrices as a gradient, without storing it. The sum must be whole.

        Factors in bf16 need a device that `widens_products`. Their product is then never rounded to bf16.
        """
        assert self.is_whole
        to_zero = self._begin_to_add(name)
        total = self._kept_parts.whole(self._kept, name)
        if left.dtype is total.dtype:
            total.addmm_(left, right, beta=int(not to_zero))
        else:
            torch.addmm(total, left, right, out_dtype=total.dtype, beta=int(not to_zero), out=total)

    def add_stacked(self, names: Sequence[str], add: Callable[[Tensor, bool], None]) -> bool:
        """Add in place to the sums of parameters of one shape that follow each other. Return whether that is possible.

        add: gets the sums as one tensor, and whether they count as zero, whatever they hold.
        """
        if not self.is_whole or len({name in self._cleared for name in names}) > 1:
            return False
        to_zero = [self._begin_to_add(name) for name in names]
        first, last = (self._kept_parts.common(name)[0] for name in (names[0], names[-1]))
        add(self._kept[first.start : last.stop].view(len(names), *self._slices[names[0]].sizes), all(to_zero))
        return True

    def _begin_to_add(self, name: str) -> bool:
        """Note that a gradient is being added to a parameter, and return whether it has to overwrite the sum."""
        to_zero = name in self._cleared
        if name in self._sent and not to_zero:
            self._zero_sent(name)
        self._cleared.discard(name)
        self._sent.discard(name)
        self._has_unsent = True
        return to_zero

    def _zero_sent(self, name: str) -> None:
        """Zero the elements of a parameter's sum that the last reduce-scatter has handed to other ranks."""
        values = self._kept[self._kept_parts.common(name)[0]]
        _, own = self._held.common(name)
        values[: own.start].zero_()
        values[own.stop :].zero_()

    def export(self) -> Tensor:
        """Return this rank's part of the vector of whole parameters. A collective call.

        It may be the sum itself: copy it before the sum changes, and `clear` any parameter that you write to.
        More gradients and another export may follow.
        """
        return flat_part(self.total())

    def total(self) -> Tensor | SlicedGradient:
        """Return what `export` does, but leave slices on the ranks that hold them. A collective call."""
        if self._buckets is not None:
            self._buckets.finish()
        while self._cleared:
            name = self._cleared.pop()
            self._kept[self._kept_parts.common(name)[0]].zero_()
            self._sent.discard(name)
        if self.is_whole and self._held.is_divided and self._has_unsent:
            for name in self._sent:
                self._zero_sent(name)
            ranks = self._ranks
            sum_rows(self._kept.view(ranks.copies.size, -1), ranks.copies.rank, ranks.copies.processes)
            self._sent = set(self._slices)
        self._has_unsent = False
        if self._ranks.slices.size == 1:
            return self._sum
        if self._slice_sums is None:
            self._slice_sums = SliceSums(self._slices, self._held, self._exported, self._ranks, self._sum.device)
        return self._slice_sums.complete(self._sum)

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
        if self._buckets is not None and names is None:
            self._buckets.drop()
        elif self._buckets is not None:  # the buckets may have gradients of the other parameters
            self._buckets.finish()
        if names is None:
            self._has_unsent = False
        self._cleared.update(self._slices if names is None else names)


def flat_part(gradient: Tensor | SlicedGradient) -> Tensor:
    """Return this rank's part of the vector of whole parameters. A collective call."""
    return gradient.flat() if isinstance(gradient, SlicedGradient) else gradient


def sum_of_squares(values: Tensor | SlicedGradient) -> float:
    """Return the sum of the squares of a flat tensor or of a rank's pieces, computed in float64."""
    pieces = values.pieces.values() if isinstance(values, SlicedGradient) else [values]
    return float(sum(map(_squares, pieces)))


def _squares(values: Tensor) -> Tensor | float:
    """Return the sum of squares. On a GPU it is a tensor, so that the host waits only once for many pieces."""
    if (kernels := host_kernels(values)) is not None:
        return float(kernels.sum_of_squares(values.numpy()))
    if values.is_cpu:  # numpy's operations start faster, so that its chunks can stay in the cache
        array = values.numpy()
        size = CHUNK["cpu"]
        wide = (array[begin : begin + size].astype(np.float64) for begin in range(0, len(array), size))
        return sum(
            (float(np.einsum("i,i", block, block)) for block in wide), 0.0
        )  # `dot` would wake the threads of BLAS
    norms = (torch.linalg.vector_norm(with_float64(chunk), dtype=torch.float64) for (chunk,) in chunks(values))
    return sum(norm.square() for norm in norms)
