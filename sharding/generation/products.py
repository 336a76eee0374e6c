"""Multiplies a few rows by a large fp32 matrix on a CPU in about the time that reading the matrix takes.

For `x @ W.T`, MKL first copies all of W into another order, and for a single row it uses only one thread. The calls
here avoid both, and need no second copy of the weights.

Legend: R rows, I inputs, O outputs, B blocks of outputs.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional

SMALL_BLOCK, SMALL_BLOCK_ROWS = 16, 8
"""MKL multiplies a block of so many outputs where it lies, as long as there are at most so many rows."""
ONEDNN_ROWS = 128
"""With more rows, the copy of the weights no longer matters."""
_HAS_MKL: bool = torch.backends.mkl.is_available()  # type: ignore[no-untyped-call]
_ONEDNN = getattr(torch.ops.mkldnn, "_linear_pointwise", None)
"""This operator is private, so a later torch may lack it."""


def product(x_RI: Tensor, weight_OI: Tensor) -> Tensor:
    """Return `x @ W.T` as a new, contiguous tensor."""
    rows, (outputs, inputs) = x_RI.shape[0], weight_OI.shape
    if rows > ONEDNN_ROWS or not (_HAS_MKL and x_RI.is_cpu and x_RI.dtype is torch.float32):
        return functional.linear(x_RI, weight_OI)
    if rows <= SMALL_BLOCK_ROWS and not outputs % SMALL_BLOCK:
        blocks = outputs // SMALL_BLOCK
        y_BRO = torch.bmm(x_RI.expand(blocks, rows, inputs), weight_OI.view(blocks, SMALL_BLOCK, inputs).mT)
        return y_BRO.view(1, outputs) if rows == 1 else y_BRO.transpose(0, 1).reshape(rows, outputs)
    if _ONEDNN is None:
        return functional.linear(x_RI, weight_OI)
    y_OR: Tensor = _ONEDNN(weight_OI, x_RI.contiguous(), None, "none", [], "")  # it reorders only its second factor
    return y_OR.T.contiguous()
