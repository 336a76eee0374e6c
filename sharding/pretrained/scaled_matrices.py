"""Reads matrices that are published as codes and a grid of scales: FP8, MXFP4, and compressed-tensors' integers.

Their codes go unchanged into blocks of 64 values, and each block gets the scales that apply to it. The libraries'
decoders are not used for that: they widen a whole tensor and import torch, while a participant passes these bytes on to
joiners in pieces. The tests compare with them. Does not import torch.

Legend: E experts, O outputs, I inputs.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from sharding.pretrained.stored import StoredTensor, TensorSource
from sharding.pretrained.value_types import (
    BLOCK,
    BYTE_VALUES,
    HALF_BLOCK,
    PLAIN,
    QUANTIZED,
    TRANSPOSED,
    Floats,
    Items,
    block_type,
    powers_of_two,
    to_floats,
)

Find = Callable[[str], StoredTensor | None]
"""Returns the tensor of a model's files that has a name."""
Indices = npt.NDArray[np.int64]
CODES = ("_packed", "_blocks")
"""The endings of the tensors that stand in the place of a matrix."""
SCALES = ("_scale_inv", "_scale", "_scales")
ENDINGS = (*CODES, *SCALES, "_zero_point", "_shape", "_g_idx")
EXPONENTS = ("U8", "F8_E8M0")
"""Scales of these types are powers of two."""


@dataclass(frozen=True)
class Grid:
    """Where the scale of each value is. A cell has `rows` x `columns` values, and may be cut off at the edges."""

    outputs: int
    inputs: int
    rows: int
    columns: int

    def cells(self, values: Indices) -> tuple[Indices, Indices]:
        """Return the row and the column of the scale of each value. Rows are numbered across all experts."""
        row, column = np.divmod(values, self.inputs)
        expert, row = np.divmod(row, self.outputs)
        return expert * -(-self.outputs // self.rows) + row // self.rows, column // self.columns

    @property
    def width(self) -> int:
        """The number of scales in a row."""
        return -(-self.inputs // self.columns)


@dataclass(frozen=True)
class ScaledMatrix(TensorSource):
    """A published matrix, or those of all experts. Its type is F32 if its scales change within 32 values."""

    kind: str
    """The format of its codes: FP8, MXFP4, INT4 or INT8."""
    codes: StoredTensor
    """The matrix's codes, as bytes."""
    scales: StoredTensor
    zeros: StoredTensor | None
    grid: Grid
    is_packed: bool
    """Whether compressed-tensors has packed the integers, which makes them unsigned by adding half their range."""

    @property
    def _bits(self) -> int:
        return 8 if self.kind.endswith("8") else 4

    def items(self, first: int, stop: int) -> Items:
        """Return a range of its blocks, or of its values if it is widened."""
        if self.dtype not in QUANTIZED:
            return self._widened(first, stop)
        blocks = np.empty(stop - first, QUANTIZED[self.dtype])
        size = BLOCK * self._bits // 8
        codes = self._bytes(first * size, min(stop * size, self.codes.nbytes))
        blocks["codes"] = np.pad(codes, (0, -len(codes) % size)).view(blocks["codes"].dtype).reshape(-1, size)
        step = BLOCK // math.prod(blocks["scale"].shape[1:])
        values = np.arange(first * BLOCK, stop * BLOCK, step).clip(max=math.prod(self.shape) - 1)
        scales = self._scales(values) if self.kind == "MXFP4" else self._float_scales(values)
        blocks["scale"] = scales.reshape(blocks["scale"].shape)
        if self.zeros is not None:
            blocks["zero"] = self._zero_points(self.zeros, values).reshape(blocks["zero"].shape)
        return blocks

    def _widened(self, first: int, stop: int) -> Floats:
        """Return a range of the values, dequantised to fp32."""
        each = 8 // self._bits
        levels = BYTE_VALUES[self.kind][self._bytes(first // each, -(-stop // each))].ravel()
        levels = levels[first % each :][: stop - first]
        values = np.arange(first, stop)
        if self.zeros is not None:
            levels = levels - self._zero_points(self.zeros, values)
        widened: Floats = levels * self._float_scales(values)
        return widened

    def _bytes(self, first: int, stop: int) -> Items:
        """Return a range of the codes' bytes, with packed INT8 converted back to signed."""
        codes = self.codes.items(first, stop)
        return codes ^ np.uint8(128) if self.is_packed and self.kind == "INT8" else codes

    def _scales(self, values: Indices) -> Items:
        if not self.scales.shape or math.prod(self.scales.shape) == 1:
            return _gathered(self.scales, np.zeros_like(values))
        row, column = self.grid.cells(values)
        return _gathered(self.scales, row * self.grid.width + column)

    def _float_scales(self, values: Indices) -> Floats:
        scales = self._scales(values)
        return powers_of_two(scales) if self.scales.dtype in EXPONENTS else to_floats(scales, self.scales.dtype)

    def _zero_points(self, zeros: StoredTensor, values: Indices) -> Items:
        row, column = self.grid.cells(values)
        if zeros.dtype == "I8":
            return _gathered(zeros, row * self.grid.width + column)
        word, place = np.divmod(row, 32 // self._bits)  # these are packed along the outputs
        unsigned = _gathered(zeros, word * self.grid.width + column) >> (place * self._bits) & ((1 << self._bits) - 1)
        points: Items = (unsigned - (1 << self._bits - 1)).astype(np.int8)
        return points


def _gathered(tensor: StoredTensor, places: Indices) -> Items:
    """Return a tensor's items at these flat indices, with a single read."""
    first = int(places.min())
    items: Items = tensor.items(first, int(places.max()) + 1)[places - first]
    return items


def scaled_matrix(find: Find, name: str) -> ScaledMatrix | None:
    """Return the matrix with this name if the files have it as codes and scales. Raises ValueError with the reason."""
    packed, blocks = (find(name + ending) for ending in CODES)
    codes = packed or blocks or find(name)
    if codes is None or codes.dtype not in ("F8_E4M3", "I8", "I32", "U8"):
        return None
    if (scales := next(filter(None, (find(name + ending) for ending in SCALES)), None)) is None:
        raise ValueError(f"it has the type {codes.dtype}, but no scales")
    if scales.dtype not in (*PLAIN, *EXPONENTS):
        raise ValueError(f"its scales have the type {scales.dtype!r:.20}")
    if find(f"{name}_g_idx") is not None:
        raise ValueError("its inputs were reordered by their activations")
    kind, shape = _kind_and_shape(codes, find(f"{name}_shape"), in_blocks=blocks is not None)
    grid = _grid(shape, scales.shape)
    zeros = find(f"{name}_zero_point") if kind.startswith("INT") else None
    if zeros is not None:
        rows = -(-shape[0] // grid.rows)
        count = grid.width * (rows if zeros.dtype == "I8" else -(-rows * int(kind[-1]) // 32))
        if zeros.dtype not in ("I8", "I32") or len(shape) != 2 or math.prod(zeros.shape) != count:
            raise ValueError("its zero points do not fit its scales")
    if kind == "MXFP4" and (scales.dtype not in EXPONENTS or (grid.rows, grid.columns) != (1, HALF_BLOCK)):
        raise ValueError("its four bits have other scales than those of MXFP4")
    dtype = block_type(kind, math.gcd(grid.inputs, grid.columns), has_zeros=zeros is not None)
    if blocks is not None and len(shape) == 3:  # transformers has gpt-oss's experts as [E, I, O]
        dtype = TRANSPOSED
        shape = (shape[0], shape[2], shape[1])
    as_bytes = StoredTensor("U8", (codes.nbytes,), codes.path, codes.offset)
    return ScaledMatrix(dtype, shape, kind, as_bytes, scales, zeros, grid, is_packed=codes.dtype == "I32")


def _kind_and_shape(
    codes: StoredTensor, stated: StoredTensor | None, *, in_blocks: bool
) -> tuple[str, tuple[int, ...]]:
    """Return the kind of the codes, and the shape [O, I] or [E, O, I] of their values."""
    shape = (*codes.shape[:-2], math.prod(codes.shape[-2:])) if in_blocks else codes.shape
    if len(shape) not in (2, 3) or not all(shape):
        raise ValueError(f"it has the shape {codes.shape}, which is that of no matrix")
    if codes.dtype == "U8":
        return "MXFP4", (*shape[:-1], 2 * shape[-1])
    if codes.dtype != "I32":
        return "FP8" if codes.dtype == "F8_E4M3" else "INT8", shape
    if stated is None or stated.dtype not in ("I32", "I64") or stated.shape != (len(shape),):
        raise ValueError("it is packed, and its shape is not stated")
    whole = tuple(map(int, stated.items(0, len(shape))))
    for bits in (4, 8):
        if whole == (*shape[:-1], shape[-1] * 32 // bits):
            return f"INT{bits}", whole
    raise ValueError(f"its codes are not those of the shape {whole} in 4 or 8 bits")


def _grid(shape: tuple[int, ...], scales: tuple[int, ...]) -> Grid:
    *experts, outputs, inputs = shape
    if math.prod(scales) == 1:
        return Grid(outputs, inputs, outputs, inputs)
    if scales[: len(experts)] != tuple(experts) or len(scales) > len(shape):
        raise ValueError(f"its scales have the shape {scales}, and its values {shape}")
    rows, columns = (*scales[len(experts) :], 1, 1)[:2]
    return Grid(outputs, inputs, _cell(outputs, rows), _cell(inputs, columns))


def _cell(values: int, cells: int) -> int:
    """Return the side of a cell. The config's is a power of two, and only one of those gives this many cells."""
    if cells == 1:
        return values
    side = 1 << (-(-values // max(1, cells)) - 1).bit_length()
    if -(-values // side) != cells:
        raise ValueError(f"it has {cells} scales for {values} values, so their groups are no power of two")
    return side
