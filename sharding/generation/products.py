"""Multiplies a few rows by a large fp32 matrix on a CPU in about the time that reading the matrix takes.

For `x @ W.T`, MKL first copies all of W into another order, and for a single row it uses only one thread. The calls
here avoid both, and need no second copy of the weights.

Legend: R rows, I inputs, O outputs, B blocks of outputs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

# MKL multiplies a block of this many outputs where it lies, as long as there are at most SMALL_BLOCK_ROWS rows.
SMALL_BLOCK = 16
SMALL_BLOCK_ROWS = 8

ONEDNN_ROWS = 128
"""With more rows, the copy of the weights no longer matters."""
_HAS_MKL: bool = torch.backends.mkl.is_available()  # type: ignore[no-untyped-call]
_ONEDNN = getattr(torch.ops.mkldnn, "_linear_pointwise", None)
"""This operator is private, so a later torch may lack it."""


class Product:
    """Multiplies by one matrix. Its views are prepared once, since each call of torch counts."""

    def __init__(self, weight_OI: Tensor) -> None:
        self._weight = weight_OI
        (outputs, inputs) = weight_OI.shape
        self._is_special = _HAS_MKL and weight_OI.is_cpu and weight_OI.dtype is torch.float32
        self._blocks = outputs // SMALL_BLOCK if self._is_special and not outputs % SMALL_BLOCK else 0
        self._by_block = weight_OI.view(self._blocks, SMALL_BLOCK, inputs).mT if self._blocks else weight_OI
        self._threads = next(count for count in range(torch.get_num_threads(), 0, -1) if not outputs % count)
        self._by_thread = weight_OI.view(self._threads, -1, inputs).mT

    def __call__(self, x_RI: Tensor) -> Tensor:
        """Return `x @ W.T` as a new, contiguous tensor."""
        rows = x_RI.shape[0]
        if rows == 1 and self._is_special:
            return torch.bmm(x_RI.expand(self._threads, -1, -1), self._by_thread).view(1, -1)
        if self._blocks and rows <= SMALL_BLOCK_ROWS:
            y_BRO = torch.bmm(x_RI.expand(self._blocks, -1, -1), self._by_block)
            return y_BRO.transpose(0, 1).reshape(rows, -1)
        if not self._is_special or rows > ONEDNN_ROWS or _ONEDNN is None:
            return functional.linear(x_RI, self._weight)
        y_OR: Tensor = _ONEDNN(self._weight, x_RI.contiguous(), None, "none", [], "")  # it reorders only the rows
        return y_OR.T.contiguous()

    def bound(self, x_RI: Tensor, y_RO: Tensor) -> Callable[[], object]:
        """Return a function that writes the product of one contiguous buffer into another, with the fewest calls."""
        rows = x_RI.shape[0]
        if rows == 1 and self._is_special:
            y_B1O = y_RO.view(self._threads, 1, -1)
            return partial(torch.bmm, x_RI.expand(self._threads, -1, -1), self._by_thread, out=y_B1O)
        if not self._blocks or rows > SMALL_BLOCK_ROWS:
            return lambda: y_RO.copy_(self(x_RI))
        x_BRI = x_RI.expand(self._blocks, -1, -1)
        y_BRO = y_RO.view(self._blocks, rows, SMALL_BLOCK)
        blocks = y_RO.numpy().view(f"V{4 * SMALL_BLOCK}")  # numpy moves each block of outputs as one item
        written = blocks.reshape(-1, rows).T

        def multiply() -> None:
            torch.bmm(x_BRI, self._by_block, out=y_BRO)
            np.copyto(blocks, written.copy())

        return multiply
