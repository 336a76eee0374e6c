"""Sequence parallelism: the ranks of tensor parallelism also split what lies between their layers.

Norms and the residual stream have no weights to split, so without it every rank computes and keeps them for all
tokens. With it, each rank has some of the tokens there (Korthikanti et al., arXiv 2205.05198). The all-reduce at the
end of a split layer becomes a reduce-scatter, and an all-gather before the next one: the same bytes.

All ranks have equally many tokens: behind the last ones there are zeros. As attention is causal, no token sees them.

Legend: R ranks, B batch, T tokens, t tokens of one rank, D hidden size.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from sharding.parallel.collectives import gather_rows, sum_rows
from sharding.parallel.group import TensorParallelGroup, copy_to_ranks, sum_over_ranks

Operation = Callable[[Tensor, TensorParallelGroup], Tensor]


def own_tokens(x_BTD: Tensor, group: TensorParallelGroup) -> Tensor:
    """Return this rank's tokens of what all ranks have, [B, t, D]; all of them without sequence parallelism."""
    return _exchange(x_BTD, group, _own, _gather) if group.splits_tokens else x_BTD


def all_tokens(x_BtD: Tensor, group: TensorParallelGroup, tokens: int) -> Tensor:
    """Gather all ranks' tokens and keep the first `tokens`, for a computation that every rank repeats identically."""
    return _exchange(x_BtD, group, _gather, _own)[:, :tokens] if group.splits_tokens else x_BtD


def enter_layer(x_BtD: Tensor, group: TensorParallelGroup) -> Tensor:
    """Return the input of a split layer, with the tokens of all ranks."""
    return _exchange(x_BtD, group, _gather, _reduce_scatter) if group.splits_tokens else copy_to_ranks(x_BtD, group)


def leave_layer(x_BTD: Tensor, group: TensorParallelGroup) -> Tensor:
    """Return the sum of what the ranks have computed, for this rank's tokens."""
    return _exchange(x_BTD, group, _reduce_scatter, _gather) if group.splits_tokens else sum_over_ranks(x_BTD, group)


def _pieces(x_BTD: Tensor, group: TensorParallelGroup) -> tuple[Tensor, ...]:
    """Return the tokens of each rank."""
    size = -(-x_BTD.shape[1] // group.size)
    padded = functional.pad(x_BTD, (0, 0, 0, size * group.size - x_BTD.shape[1]))
    return padded.chunk(group.size, dim=1)


def _gather(x_BtD: Tensor, group: TensorParallelGroup) -> Tensor:
    pieces_RBtD = x_BtD.new_empty((group.size, *x_BtD.shape))
    pieces_RBtD[group.rank] = x_BtD
    gather_rows(pieces_RBtD.flatten(1), group.rank, group.processes)
    return torch.cat(pieces_RBtD.unbind(), dim=1)


def _reduce_scatter(x_BTD: Tensor, group: TensorParallelGroup) -> Tensor:
    # For a list of tensors, torch 2.16 makes a call of NCCL for each rank.
    pieces_RBtD = torch.stack(_pieces(x_BTD, group))
    sum_rows(pieces_RBtD.flatten(1), group.rank, group.processes)
    return pieces_RBtD[group.rank].clone()  # a view would keep all ranks' tokens


def _own(x_BTD: Tensor, group: TensorParallelGroup) -> Tensor:
    return _pieces(x_BTD, group)[group.rank].contiguous()


class _Exchange(torch.autograd.Function):
    """Applies one operation of the ranks, and another one to the gradient."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, group: TensorParallelGroup, there: Operation, back: Operation) -> Tensor:
        ctx.group = group
        ctx.back = back
        ctx.tokens = x.shape[1]
        return there(x, group)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None, None]:
        return ctx.back(gradients[0], ctx.group)[:, : ctx.tokens], None, None, None


def _exchange(x: Tensor, group: TensorParallelGroup, there: Operation, back: Operation) -> Tensor:
    function: Any = _Exchange  # torch does not annotate `apply`
    y: Tensor = function.apply(x, group, there, back)
    return y
