"""Multiplies fp32 rows by a matrix in 8 bits on a CPU, for a draft model.

A row's product is the sum of the matrix's columns, each weighted by one input. torch's quantised embedding bag computes
exactly that, at the speed of the memory. Unlike its quantised linear layer, it does not round the inputs, a few of
which are far larger than the others in a language model.

Legend: R rows, I inputs, O outputs, B blocks of outputs, o the outputs of one block.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

BLOCK_SIZES = range(192, 0, -16)
"""The outputs of a block share a scale for each input. A larger block is faster, as long as it fits the registers."""
SINGLE_ROWS = 6
"""Up to this many rows are multiplied one after the other. For more, the matrix is widened."""


class ByteProduct:
    """It has the methods of `Product`, and keeps nothing of the fp32 matrix."""

    def __init__(self, weight_OI: Tensor) -> None:
        self._outputs, inputs = weight_OI.shape
        sizes = [size for size in BLOCK_SIZES if not self._outputs % size]
        size = next((one for one in sizes if not self._outputs // one % torch.get_num_threads()), sizes[0])
        columns = weight_OI.view(-1, size, inputs).mT.reshape(-1, size).contiguous()
        self._table = torch.ops.quantized.embedding_bag_byte_prepack(columns)
        indices = torch.arange(len(columns), dtype=torch.int32)
        self._x_BI = np.empty((self._outputs // size, inputs), np.float32)
        factors = torch.from_numpy(self._x_BI).view(-1)
        self._arguments = self._table, indices, indices[::inputs].contiguous(), False, 0, False, factors
        self._sum = torch.ops.quantized.embedding_bag_byte_rowwise_offsets.default

    @staticmethod
    def takes(weight_OI: Tensor) -> bool:
        """Whether this torch has a fast kernel for this matrix."""
        has_operator = hasattr(torch.ops.quantized, "embedding_bag_byte_rowwise_offsets")
        is_fast = has_operator and torch.backends.cpu.get_cpu_capability().startswith("AVX")
        return (
            is_fast and weight_OI.is_cpu and weight_OI.dtype is torch.float32 and not len(weight_OI) % BLOCK_SIZES[-1]
        )

    def __call__(self, x_RI: Tensor) -> Tensor:
        """Return `x @ W.T` as a new, contiguous tensor."""
        self.bound(x_RI, y_RO := x_RI.new_empty(len(x_RI), self._outputs))()
        return y_RO

    def bound(self, x_RI: Tensor, y_RO: Tensor) -> Callable[[], object]:
        """See `Product.bound`."""
        y_RBo = y_RO.view(len(x_RI), len(self._x_BI), -1)
        if len(x_RI) > SINGLE_ROWS:
            return lambda: y_RBo.transpose(0, 1).copy_(x_RI.expand(len(self._x_BI), -1, -1).bmm(self._widened()))
        rows = list(zip(x_RI.numpy(), y_RBo.numpy(), strict=True))

        def multiply() -> None:
            for x_I, y_Bo in rows:
                self._x_BI[:] = x_I
                y_Bo[:] = self._sum(*self._arguments).numpy()

        return multiply

    def _widened(self) -> Tensor:
        columns: Tensor = torch.ops.quantized.embedding_bag_byte_unpack(self._table)
        return columns.view(*self._x_BI.shape, -1)
