"""Frozen matrices in 16, 8, 6 or 4 bits: the pretrained weights that LoRA does not train.

A quantized matrix is stored as *blocks* of codes with a scale each. For a matmul it is *widened* (dequantized) one
*tile* of rows at a time, so that it need not exist whole in the compute dtype. W' is the transpose of W.

They are no parameters of torch, so DeepSpeed neither moves, converts nor splits them, and a backward pass keeps nothing
for them.

Legend: R rows of an input, I inputs, O outputs, G matrices of a group, o the outputs of one tile.
"""

from __future__ import annotations

import importlib
import math
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from sharding.parallel.slices import ParameterSlice
from sharding.plan import frozen_sizes
from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.published import NO_BITSANDBYTES, has_bitsandbytes
from sharding.pretrained.value_types import BLOCK, BYTE_VALUES, LEVELS, QUANTIZED, Items, code_kind

DECODED_ROWS = 512
"""Up to this many rows, bitsandbytes decides by the GPU and the shape whether its fused 4-bit product is faster."""
ALWAYS_FUSED_ROWS = 4
"""With more rows it may widen all that it is given instead, so it gets one tile at a time."""


@cache
def bitsandbytes_operators() -> Any:
    """Import bitsandbytes, and return its operators. Raises PretrainedError if it is not installed.

    On some CPUs its import downloads a kernel through the package `kernels`, so that is hidden meanwhile.
    On a Mac's GPU it tries that once, at the first operation. So that try is made here, too.
    """
    if not has_bitsandbytes():
        raise PretrainedError(NO_BITSANDBYTES)
    modules: dict[str, Any] = sys.modules
    hidden = modules.get("kernels")
    modules["kernels"] = None
    try:
        importlib.import_module("bitsandbytes")
        if load_kernel := getattr(modules.get("bitsandbytes.backends.mps.ops"), "_get_kernel", None):
            load_kernel()
    finally:
        del modules["kernels"]
        if hidden is not None:
            modules["kernels"] = hidden
    return torch.ops.bitsandbytes


class FrozenMatrix(ABC):
    """This rank's slice of a weight [O, I]. It may be on the host while its inputs are on a GPU."""

    shape: tuple[int, ...]
    nbytes: int

    @abstractmethod
    def rows(self, rows: slice, like: Tensor) -> Tensor:
        """Return some rows, with the type and device of another tensor."""

    def stacked(self, others: Sequence[FrozenMatrix], like: Tensor) -> Tensor:
        """Return this matrix and others of its shape as [G, O, I], with the type and device of another tensor."""
        return torch.stack([matrix.rows(slice(0, self.shape[0]), like) for matrix in (self, *others)])

    def __call__(self, x: Tensor) -> Tensor:
        """Return x W', with a backward pass for x."""
        y: Tensor = _Product.apply(x, self)
        return y

    def product(self, x: Tensor) -> Tensor:
        """Return x W', without a backward pass."""
        y = x.new_empty(*x.shape[:-1], self.shape[0])
        x_RI = x.reshape(-1, self.shape[1])
        y_RO = y.view(-1, self.shape[0])
        for tile in self._tiles(x):
            y_RO[:, tile].addmm_(x_RI, self.rows(tile, x).T, beta=0)
        return y

    def input_gradient(self, g: Tensor) -> Tensor:
        """Return g W. The tiles are added in fp32, so that their number does not matter for the rounding."""
        g_RO = g.reshape(-1, self.shape[0])
        first, *others = self._tiles(g)
        g_RI = g_RO[:, first] @ self.rows(first, g)
        for tile in others:
            if g.dtype is torch.float32:
                g_RI.addmm_(g_RO[:, tile], self.rows(tile, g))
            else:
                g_RI = g_RI.float().add_(g_RO[:, tile] @ self.rows(tile, g))
        return g_RI.to(g.dtype).view(*g.shape[:-1], self.shape[1])

    def _tiles(self, like: Tensor) -> list[slice]:
        outputs, inputs = self.shape
        values = frozen_sizes.CPU_TILE if like.is_cpu else frozen_sizes.GPU_TILE
        step = BLOCK * max(1, values // inputs // BLOCK)
        return [slice(first, min(first + step, outputs)) for first in range(0, outputs, step)]


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, matrix: FrozenMatrix) -> Tensor:
        ctx.matrix = matrix
        return matrix.product(x)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return ctx.matrix.input_gradient(gradients[0]), None


class DenseMatrix(FrozenMatrix):
    """A frozen matrix that is not quantised."""

    def __init__(self, values_OI: Tensor) -> None:
        self._values = values_OI
        self.shape = tuple(values_OI.shape)
        self.nbytes = values_OI.nbytes

    def rows(self, rows: slice, like: Tensor) -> Tensor:
        """Return some rows, with the type and device of another tensor."""
        return self._values[rows].to(like.device).to(like.dtype)

    def stacked(self, others: Sequence[FrozenMatrix], like: Tensor) -> Tensor:
        """Return this matrix and others of its shape as [G, O, I], with the type and device of another tensor."""
        alike = [matrix._values for matrix in others if isinstance(matrix, DenseMatrix)]
        if len(alike) < len(others):
            return super().stacked(others, like)
        return torch.stack([self._values, *alike]).to(like.device).to(like.dtype)

    def lookup(self, ids: Tensor, dtype: torch.dtype) -> Tensor:
        """Return the row of each id, on the device of the ids."""
        return torch.embedding(self._values, ids.to(self._values.device)).to(ids.device).to(dtype)

    def _tiles(self, like: Tensor) -> list[slice]:
        is_ready = (self._values.dtype, self._values.is_cpu) == (like.dtype, like.is_cpu)
        return [slice(0, self.shape[0])] if is_ready else super()._tiles(like)


class QuantizedMatrix(FrozenMatrix):
    """Holds the blocks of the whole matrix that touch its slice, so all layouts compute with the same values.

    A block has 64 consecutive values of the flattened matrix, so a slice need not begin where a block does:

    - If the matrix's width is a multiple of 64, each row keeps only the blocks that touch the slice. For the columns
      100 to 199, those are the columns 64 to 255: `_width` is 192, and `_skipped_columns` is 36.
    - Otherwise blocks run on into the next row, and whole rows are kept. For a slice from row 1 of a matrix of width
      100, the first kept block begins at value 64: `_skipped_values` is 36.

    Args:
        dtype: a key of QUANTIZED.
        pieces: the blocks of the whole matrix, as `TensorSource.pieces` yields them.
        held: this rank's slice.
        device: the device that holds the blocks.
    """

    def __init__(self, dtype: str, pieces: Iterable[tuple[range, Items]], held: ParameterSlice, device: str) -> None:
        self.shape = held.sizes
        self._kind = dtype.lower()
        self._operators = bitsandbytes_operators() if dtype in LEVELS else None
        width = held.shape[1]
        row, column = held.offsets
        rows, columns = held.sizes
        # Where blocks run on from one row into the next, whole rows are kept.
        kept = None if width % BLOCK else slice(column // BLOCK, math.ceil((column + columns) / BLOCK))
        self._width = width if kept is None else BLOCK * (kept.stop - kept.start)
        self._skipped_columns = column if kept is None else column % BLOCK
        first, self._skipped_values = divmod(row * self._width, BLOCK)
        count = math.ceil((self._skipped_values + rows * self._width) / BLOCK)
        no_blocks = np.empty(0, QUANTIZED[dtype])
        fields = {name: torch.from_numpy(no_blocks[name].copy()) for name in no_blocks.dtype.names or ()}
        self._parts = [
            torch.empty(count, *tensor.shape[1:], dtype=tensor.dtype, device=device) for tensor in fields.values()
        ]
        """The codes, the scales, and any zero points or offsets."""
        self._codes, self._scales = self._parts[:2]
        self.nbytes = sum(tensor.nbytes for tensor in self._parts)
        for place, blocks in _kept_blocks(pieces, kept, range(first, first + count)):
            for name, part in zip(fields, self._parts, strict=True):
                part[place].copy_(torch.from_numpy(blocks[name].copy()))

    def rows(self, rows: slice, like: Tensor) -> Tensor:
        """Return some rows, with the type and device of another tensor."""
        start, stop = (self._skipped_values + row * self._width for row in (rows.start, rows.stop))
        blocks = slice(start // BLOCK, -(-stop // BLOCK))
        values = self._widened([part[blocks] for part in self._parts], like)
        whole_rows = values.view(-1).narrow(0, start % BLOCK, stop - start).view(-1, self._width)
        return whole_rows.narrow(1, self._skipped_columns, self.shape[1])

    def stacked(self, others: Sequence[FrozenMatrix], like: Tensor) -> Tensor:
        """Return this matrix and others of its shape as [G, O, I]. One call widens all of them."""
        alike = [matrix for matrix in others if isinstance(matrix, QuantizedMatrix) and matrix._kind == self._kind]
        if len(alike) < len(others) or len(self._scales) * BLOCK != math.prod(self.shape):
            return super().stacked(others, like)
        parts = zip(*(matrix._parts for matrix in (self, *alike)), strict=True)
        return self._widened([torch.cat(part) for part in parts], like).view(-1, *self.shape)

    def _widened(self, parts: Sequence[Tensor], like: Tensor) -> Tensor:
        """Dequantize some blocks to the dtype and device of `like`."""
        codes, scales, *zeros = (part.to(like.device) for part in parts)
        if self._operators is not None:
            shape = (len(scales), BLOCK)
            values: Tensor = self._operators.dequantize_4bit.default(
                codes, scales, BLOCK, self._kind, shape, like.dtype
            )
            return values
        if self._kind == "int6":
            return _widened_int6(codes, scales, zeros[0], like)
        if not scales.is_floating_point():
            # An integer scale is an exponent: shifted into fp32's exponent bits, it is that power of two.
            scales = (scales.int() << 23).view(torch.float32)
        scales = scales.view(-1, 1)
        levels = _levels(code_kind(self._kind.upper()), codes, like).view(len(scales), -1)
        # On a CPU the tile stays in the cache, and operands of mixed types would be converted apart anyway.
        if like.is_cpu or zeros or levels.is_floating_point():
            levels = levels.to(like.dtype)
            return (levels.sub_(zeros[0].view(-1, 1)) if zeros else levels).mul_(scales)
        return torch.mul(levels, scales, out=like.new_empty(levels.shape))

    def product(self, x: Tensor) -> Tensor:
        """Return x W'. For few rows, as in decoding, a GPU has a kernel that widens nothing in its memory."""
        is_whole_blocks = self._width == self.shape[1] and not self._width % BLOCK
        is_decoding = 0 < x.numel() <= DECODED_ROWS * self.shape[1]
        if self._operators is None or not (self._codes.is_cuda and is_whole_blocks and is_decoding):
            return super().product(x)
        outputs, inputs = self.shape
        x = x.contiguous()
        parts: list[Tensor] = []
        tiles = self._tiles(x) if x.numel() > ALWAYS_FUSED_ROWS * inputs else [slice(0, outputs)]
        for tile in tiles:
            blocks = slice(tile.start * inputs // BLOCK, tile.stop * inputs // BLOCK)
            weight = self._codes[blocks].view(-1, 1), (tile.stop - tile.start, inputs), self._scales[blocks]
            parts.append(self._operators.gemm_4bit.default(x, *weight, BLOCK, self._kind))
        return parts[0] if len(parts) == 1 else torch.cat(parts, -1)


def _widened_int6(codes: Tensor, scales: Tensor, offsets: Tensor, like: Tensor) -> Tensor:
    """Dequantize blocks of 64 six-bit codes in 48 bytes.

    The upper six bits of each byte are one code. The lower two bits of three bytes make up one of the last 16. All
    codes stay in the upper six bits, so the scales are divided by 4.
    """
    low = codes & 3
    rest = torch.add(low[:, 32:], torch.add(low[:, 16:32], low[:, :16], alpha=4), alpha=4) << 2
    quarters = scales.view(torch.bfloat16).view(-1, 1).float().div_(4)
    offsets = offsets.view(torch.bfloat16).view(-1, 1)
    if like.is_cpu:
        return torch.cat((codes & -4, rest), 1).to(like.dtype).mul_(quarters).add_(offsets.to(like.dtype))
    values = like.new_empty(len(codes), BLOCK)
    torch.addcmul(offsets, codes & -4, quarters, out=values[:, :48])
    torch.addcmul(offsets, rest, quarters, out=values[:, 48:])
    return values


def _levels(kind: str, codes: Tensor, like: Tensor) -> Tensor:
    """Return what blocks of codes stand for, before their scales: as integers, or anew in the type of `like`."""
    if kind == "INT8":
        return codes
    if kind == "FP8" and codes.is_cuda:
        return codes.view(torch.float8_e4m3fn).to(like.dtype)
    return _byte_table(kind, like.dtype, like.device).index_select(0, codes.view(-1).int()).view(like.dtype)


@cache
def _byte_table(kind: str, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return the values of each byte as one integer, so that they are gathered from a vector and not as rows."""
    values = torch.from_numpy(BYTE_VALUES[kind]).to(dtype)
    whole = {2: torch.int16, 4: torch.int32, 8: torch.int64}[values[0].nbytes]
    return values.view(whole).view(-1).to(device)


def _kept_blocks(
    pieces: Iterable[tuple[range, Items]], columns: slice | None, wanted: range
) -> Iterator[tuple[slice, Items]]:
    """Yield the blocks in these columns that have the wanted numbers, with their places among the wanted ones."""
    first = 0
    for rows, items in pieces:
        blocks = items if columns is None else items.reshape(len(rows), -1)[:, columns].ravel()
        start = max(first, wanted.start)
        stop = min(first + len(blocks), wanted.stop)
        if start < stop:
            yield slice(start - wanted.start, stop - wanted.start), blocks[start - first : stop - first]
        first += len(blocks)
