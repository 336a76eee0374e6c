"""Muon's updates from plain matmuls, for trainings whose bits need not equal those of another machine.

Matrices of one shape are orthogonalised together, which is many times as fast for small ones.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from sharding.optimizers.exact_products import COEFFICIENTS, ITERATIONS, SMALLEST_NORM
from sharding.optimizers.matrix_updates import ADAMW_SIZE


def orthogonalized_stack(matrices: Tensor) -> Tensor:
    """Muon's Newton-Schulz iteration on a stack of matrices."""
    if matrices.shape[1] > matrices.shape[2]:
        return orthogonalized_stack(matrices.mT).mT
    a, b, c = COEFFICIENTS
    x: Tensor = matrices / matrices.norm(dim=(1, 2), keepdim=True).clamp(min=SMALLEST_NORM)
    for _ in range(ITERATIONS):
        gram = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x


def orthogonalized_in_bf16(matrix: Tensor) -> Tensor:
    """Run the Newton-Schulz iteration on one fp32 matrix in bf16, on a GPU's tensor cores, as Muon's authors do."""
    return orthogonalized_stack(matrix.bfloat16()[None])[0].contiguous().float()


def replace_gradients_by_updates(matrices: Iterable[Tensor], state: Mapping[Tensor, Any], decay: float) -> None:
    """Do what `MatrixUpdates` does. The momenta are kept in an optimizer's `state`, so they are saved with it."""
    by_shape: dict[torch.Size, dict[Tensor, Tensor]] = {}
    for matrix in matrices:
        if matrix.grad is None:
            continue
        if "momentum" not in state[matrix]:
            state[matrix]["momentum"] = torch.zeros_like(matrix.grad)
        momentum = state[matrix]["momentum"].lerp_(matrix.grad, 1 - decay)
        by_shape.setdefault(matrix.shape, {})[matrix] = matrix.grad.lerp(momentum, decay)  # Nesterov's
    for shape, directions in by_shape.items():
        updates = orthogonalized_stack(torch.stack(list(directions.values()))) * (ADAMW_SIZE * math.sqrt(max(shape)))
        for matrix, update in zip(directions, updates.contiguous(), strict=True):
            matrix.grad = update
