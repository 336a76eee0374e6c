"""Reads models that are published quantised, by putting each matrix together from its codes and scales.

bitsandbytes' 4 bits are read here, and the other formats in `scaled_matrices.py`. Does not import torch.
"""

from __future__ import annotations

import importlib.util
import json
import math
from collections.abc import Collection
from dataclasses import dataclass

import numpy as np

from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.scaled_matrices import CODES, ENDINGS, SCALES, Find, scaled_matrix
from sharding.pretrained.stored import StoredTensor, TensorSource
from sharding.pretrained.value_types import BLOCK, QUANTIZED, Floats, Items

STATES = {"NF4": ".quant_state.bitsandbytes__nf4", "FP4": ".quant_state.bitsandbytes__fp4"}
COMPANIONS = (*STATES.values(), ".absmax", ".quant_map", ".nested_absmax", ".nested_quant_map")
"""The suffixes that, added to a 4-bit matrix's name, give the other tensors that belong to it."""
NO_BITSANDBYTES = "model.frozen=nf4 needs bitsandbytes on this machine: run `pip install bitsandbytes`."
MAX_STATE_BYTES = 4096
OLDEST_4_BIT_CARD = (6, 0)
"""bitsandbytes has no kernels below this capability, and ends the process when one is missing."""


def has_bitsandbytes() -> bool:
    """Whether this machine can compute with weights in 4 bits."""
    return importlib.util.find_spec("bitsandbytes") is not None


def is_too_old_for_4_bits(device: str) -> bool:
    """Whether bitsandbytes would end the process on a device."""
    from sharding.accelerators import NVIDIA, accelerator

    kind = accelerator(device)
    return kind is NVIDIA and (kind.properties().capability or OLDEST_4_BIT_CARD) < OLDEST_4_BIT_CARD


def part_names(name: str) -> list[str]:
    """Return the names of all tensors that may belong to a parameter, its own first."""
    return [name + ending for ending in ("", *COMPANIONS, *ENDINGS)]


def parameter_names(names: Collection[str]) -> list[str]:
    """Return the names that the tensors of a model's files would have if none were quantised."""
    stems = {name.removesuffix(end) for name in names for end in CODES if name.endswith(end)}
    packed = {stem for stem in stems if any(stem + end in names for end in SCALES)}
    whole = packed | set(names)
    parts = {name for name in names for end in ENDINGS if name.endswith(end) and name.removesuffix(end) in whole}
    return sorted(name for name in whole - parts if not name.endswith(COMPANIONS))


@dataclass(frozen=True, eq=False)
class NestedScales:
    """Double quantisation stores the scales as codes of 8 bits, with a scale of their own for each group."""

    levels: Floats
    scales: Floats
    group: int
    offset: float


@dataclass(frozen=True)
class PublishedMatrix(TensorSource):
    """A matrix as bitsandbytes has saved it: its codes in one tensor, and its scales in another."""

    codes: StoredTensor
    scales: StoredTensor
    blocks_per_scale: int
    nested: NestedScales | None

    def items(self, first: int, stop: int) -> Items:
        """Return a range of its blocks."""
        blocks = np.empty(stop - first, QUANTIZED[self.dtype])
        half = BLOCK // 2
        codes = self.codes.items(first * half, min(stop * half, self.codes.nbytes))
        blocks["codes"] = np.pad(codes, (0, -len(codes) % half)).reshape(-1, half)
        numbers = np.arange(first, stop) // self.blocks_per_scale
        scales = self.scales.items(int(numbers[0]), int(numbers[-1]) + 1)[numbers - numbers[0]]
        if (nested := self.nested) is not None:
            scales = nested.levels[scales] * nested.scales[numbers // nested.group] + np.float32(nested.offset)
        blocks["scale"] = scales
        return blocks


def published_tensor(find: Find, name: str) -> TensorSource | None:
    """Return a tensor of a model's files, put together from its parts if it is quantised. Raises PretrainedError."""
    if (tensor := find(name)) is not None:
        for dtype, ending in STATES.items():
            if (state := find(name + ending)) is not None:
                try:
                    return _matrix(dtype, tensor, state, lambda part: find(f"{name}.{part}"))
                except (ValueError, LookupError, TypeError, ArithmeticError, RecursionError) as error:
                    reason = str(error).rstrip(".")
                    raise PretrainedError(f"The 4 bits of {name} in {tensor.path} cannot be read: {reason}.") from None
    try:
        return scaled_matrix(find, name) or tensor
    except ValueError as error:
        raise PretrainedError(f"The quantised tensor {name} cannot be read: {str(error).rstrip('.')}.") from None


def _matrix(dtype: str, codes: StoredTensor, state: StoredTensor, find_part: Find) -> PublishedMatrix:
    """Build a 4-bit matrix from its codes, its scales and bitsandbytes' JSON `state`. Raises if they do not fit."""

    def part(name: str, part_type: str, length: int) -> StoredTensor:
        if (tensor := find_part(name)) is None or (tensor.dtype, tensor.shape) != (part_type, (length,)):
            raise ValueError(f"it has no {name} with {length} values of type {part_type}")
        return tensor

    header = json.loads(state.items(0, min(state.nbytes, MAX_STATE_BYTES)).tobytes())
    shape = tuple(map(int, header["shape"]))
    block = int(header["blocksize"])
    if block % BLOCK:
        raise ValueError(f"its blocks have {block} values, which is no multiple of {BLOCK}")
    if codes.nbytes != -(-math.prod(shape) // 2):
        raise ValueError(f"its codes do not fit the shape {shape}")
    count = -(-math.prod(shape) // block)
    nested = None
    if group := int(header.get("nested_blocksize", 0)):
        tables = part("nested_quant_map", "F32", 256), part("nested_absmax", "F32", -(-count // group))
        levels, scales = (table.items(0, table.shape[0]) for table in tables)
        nested = NestedScales(levels, scales, group, float(header["nested_offset"]))
    as_bytes = StoredTensor("U8", (codes.nbytes,), codes.path, codes.offset)  # FSDP saves them under a type of floats
    return PublishedMatrix(
        dtype, shape, as_bytes, part("absmax", "U8" if nested else "F32", count), block // BLOCK, nested
    )
