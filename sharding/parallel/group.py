"""The ranks of tensor parallelism, and the two collective operations between their layers.

Each layer is split over the ranks, and activations between layers are the same on all of them (Megatron-LM, Shoeybi et
al., arXiv 1909.08053). `copy_to_ranks` begins a split computation and `sum_over_ranks` ends it. Each is the other's
derivative, so forward and backward pass take one all-reduce for attention and one for the feed-forward.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.plan.tensor_split import proportional_ranges


@dataclass(frozen=True)
class RankGroup:
    """This process among the ranks of one kind of split."""

    rank: int = 0
    """This process's number in the group."""
    weights: tuple[float, ...] = (1.0,)
    """Share of the work of each rank, in any unit: equal values, or measured speeds of dissimilar devices."""
    processes: dist.ProcessGroup | None = None
    """The process group for collective calls; None with one rank, or if these are all ranks."""

    @property
    def size(self) -> int:
        """Number of ranks."""
        return len(self.weights)

    def share(self, count: int) -> range:
        """Return which of `count` heads, columns, token ids, experts or tokens this rank computes."""
        return proportional_ranges(count, self.weights)[self.rank]


@dataclass(frozen=True)
class TensorParallelGroup(RankGroup):
    """This process among the ranks that compute each layer together."""

    sequence_parallel: bool = False
    """Whether each rank has only some of the tokens between the layers; see `sharding.parallel.sequence`."""

    @property
    def splits_tokens(self) -> bool:
        """Whether this rank has only some of the tokens between the layers."""
        return self.sequence_parallel and self.size > 1


ALONE = TensorParallelGroup()
"""The group of a shard without that kind of split."""


def copy_to_ranks(x: Tensor, group: RankGroup) -> Tensor:
    """Return x. Its gradient is the sum over the ranks, each of which computes a part of what follows."""
    return x if group.size == 1 else _apply(_CopyToRanks, x, group)


def sum_over_ranks(x: Tensor, group: RankGroup) -> Tensor:
    """Return the sum of x over the ranks, which all of them receive. The gradient is passed on as it is."""
    return x if group.size == 1 else _apply(_SumOverRanks, x, group)


def _apply(function: Any, x: Tensor, group: RankGroup) -> Tensor:
    y: Tensor = function.apply(x, group)
    return y


def _all_reduce(x: Tensor, group: RankGroup) -> Tensor:
    total = x.clone(memory_format=torch.contiguous_format)
    dist.all_reduce(total, group=group.processes)
    return total


class _CopyToRanks(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, group: RankGroup) -> Tensor:
        ctx.group = group
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return _all_reduce(gradients[0], ctx.group), None


class _SumOverRanks(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, group: RankGroup) -> Tensor:
        return _all_reduce(x, group)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return gradients[0], None
