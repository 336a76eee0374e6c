"""Multiplies rows by the frozen matrices of many experts with few calls, for which a GPU would otherwise wait.

Experts with about equally many rows form a group. Its matrices are widened by one call, its rows are padded to the
same number, and one `bmm` computes it. `grouped_mm` would need no padding, but not every card and type has its
kernel.

Legend: R rows, I inputs, O outputs, G experts of a group, M rows of its busiest one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from sharding.parallel.frozen import FrozenMatrix

SMALL_ROWS = 32
"""A product of so few rows takes as long as reading its matrix, so padding up to them costs nothing."""


@dataclass(frozen=True)
class ExpertGroup:
    """The experts of one `bmm`."""

    experts: list[int]
    read: Tensor
    """The row of the input for each of the G x M padded rows."""
    written: Tensor
    """The same for the output, which has one more row for all padding."""


def expert_groups(rows: Sequence[int], most: int, device: torch.device) -> list[ExpertGroup]:
    """Divide the experts that have rows into groups of at most `most`. Padding at most doubles a large product.

    `rows` has the number of rows of each expert, and the rows are sorted by expert.
    """
    members: list[list[int]] = []
    for expert in sorted(filter(rows.__getitem__, range(len(rows))), key=rows.__getitem__, reverse=True):
        if members and len(members[-1]) < most and rows[members[-1][0]] <= max(SMALL_ROWS, 2 * rows[expert]):
            members[-1].append(expert)
        else:
            members.append([expert])
    counts = np.array(rows)
    starts = counts.cumsum() - counts
    total = counts.sum()
    places = []
    for experts in members:
        steps_M = np.arange(rows[experts[0]])
        places.append(np.where(steps_M < counts[experts, None], starts[experts, None] + steps_M, total).ravel())
    written = torch.from_numpy(np.concatenate(places)).to(device)
    sizes = [len(one) for one in places]
    read = written.clamp(max=int(total) - 1)
    return list(map(ExpertGroup, members, torch.split(read, sizes), torch.split(written, sizes), strict=False))


def grouped_product(x_RI: Tensor, matrices: Sequence[FrozenMatrix], groups: Sequence[ExpertGroup]) -> Tensor:
    """Return each row times the transposed matrix of its expert, [R, O], with a backward pass for the rows."""
    y_RO: Tensor = _GroupedProduct.apply(x_RI, matrices, groups)
    return y_RO


class _GroupedProduct(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x_RI: Tensor, matrices: Sequence[FrozenMatrix], groups: Sequence[ExpertGroup]) -> Tensor:
        ctx.matrices = matrices
        ctx.groups = groups
        return _multiply(x_RI, matrices, groups, is_forward=True)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        return _multiply(gradients[0], ctx.matrices, ctx.groups, is_forward=False), None, None


def _multiply(
    x: Tensor, matrices: Sequence[FrozenMatrix], groups: Sequence[ExpertGroup], *, is_forward: bool
) -> Tensor:
    y = x.new_empty(len(x) + 1, matrices[0].shape[0 if is_forward else 1])
    for group in groups:
        first, *others = (matrices[expert] for expert in group.experts)
        weights_GOI = first.stacked(others, x)
        padded = x.index_select(0, group.read).view(len(group.experts), -1, x.shape[1])
        y.index_copy_(0, group.written, torch.bmm(padded, weights_GOI.mT if is_forward else weights_GOI).flatten(0, 1))
        del weights_GOI  # before the next group is widened
    return y[:-1]
