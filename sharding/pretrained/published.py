"""Models that are published quantised. Those in bitsandbytes' 4 bits are read as they are. Does not import torch."""

from __future__ import annotations

import importlib.util
import json
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.stored import StoredTensor, TensorSource
from sharding.pretrained.value_types import BLOCK, QUANTIZED, Floats, Items

Find = Callable[[str], StoredTensor | None]
"""Returns the tensor of a model's files that has a name."""
STATES = {"NF4": ".quant_state.bitsandbytes__nf4", "FP4": ".quant_state.bitsandbytes__fp4"}
COMPANIONS = (*STATES.values(), ".absmax", ".quant_map", ".nested_absmax", ".nested_quant_map")
"""These endings of its name give the other tensors that belong to a matrix in 4 bits."""
NO_BITSANDBYTES = "model.frozen=nf4 needs bitsandbytes on this machine: run `pip install bitsandbytes`."
MAX_STATE_BYTES = 4096


def has_bitsandbytes() -> bool:
    """Whether this machine can compute with weights in 4 bits."""
    return importlib.util.find_spec("bitsandbytes") is not None


def quantization_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return what a config.json says about quantised weights. Raises ValueError with the name of another format."""
    if not (given := config.get("quantization_config") or config.get("quantization")):
        return {}
    given = given if isinstance(given, dict) else {}
    is_4bit = given.get("load_in_4bit")
    kind = given.get("bnb_4bit_quant_type", "fp4")
    unnamed = "MLX" if config.get("quantization") else "a method that it does not name"
    method = given.get("quant_method") or ("bitsandbytes" if is_4bit or given.get("load_in_8bit") else unnamed)
    if method == "bitsandbytes":
        if is_4bit and kind in ("nf4", "fp4"):
            return {"published_4bit": kind, "frozen": "nf4"}
        method = f"bitsandbytes' {kind if is_4bit else 'LLM.int8'}"
    raise ValueError(
        f"its weights are quantised with {' '.join(str(method).split()):.40}, and only bitsandbytes' 4 bits are read; "
        "use the model that it was made from, with model.frozen=nf4 or int8"
    )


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
    """Return a tensor of a model's files, put together from its parts if it has 4 bits. Raises PretrainedError."""
    if (tensor := find(name)) is not None:
        for dtype, ending in STATES.items():
            if (state := find(name + ending)) is not None:
                try:
                    return _matrix(dtype, tensor, state, lambda part: find(f"{name}.{part}"))
                except (ValueError, LookupError, TypeError, ArithmeticError, RecursionError) as error:
                    reason = str(error).rstrip(".")
                    raise PretrainedError(f"The 4 bits of {name} in {tensor.path} cannot be read: {reason}.") from None
    return tensor


def _matrix(dtype: str, codes: StoredTensor, state: StoredTensor, find_part: Find) -> PublishedMatrix:
    def part(name: str, part_type: str, length: int) -> StoredTensor:
        if (found := find_part(name)) is None or (found.dtype, found.shape) != (part_type, (length,)):
            raise ValueError(f"it has no {name} with {length} values of type {part_type}")
        return found

    said = json.loads(state.items(0, min(state.nbytes, MAX_STATE_BYTES)).tobytes())
    shape = tuple(map(int, said["shape"]))
    block = int(said["blocksize"])
    if block % BLOCK:
        raise ValueError(f"its blocks have {block} values, which is no multiple of {BLOCK}")
    if codes.nbytes != -(-math.prod(shape) // 2):
        raise ValueError(f"its codes do not fit the shape {shape}")
    count = -(-math.prod(shape) // block)
    nested = None
    if group := int(said.get("nested_blocksize", 0)):
        tables = part("nested_quant_map", "F32", 256), part("nested_absmax", "F32", -(-count // group))
        levels, scales = (one.items(0, one.shape[0]) for one in tables)
        nested = NestedScales(levels, scales, group, float(said["nested_offset"]))
    as_bytes = StoredTensor("U8", (codes.nbytes,), codes.path, codes.offset)  # FSDP saves them under a type of floats
    return PublishedMatrix(
        dtype, shape, as_bytes, part("absmax", "U8" if nested else "F32", count), block // BLOCK, nested
    )
