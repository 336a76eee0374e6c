"""Reads and writes safetensors files a few rows at a time, as numpy arrays.

The library takes all tensors of a file at once, and has bf16 only with torch, which is larger than a small stage.

    | length of the header: 8 bytes | header: JSON, padded to a multiple of 8 | tensors, the widest dtype first |
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from checkpoint.format.slices import DTYPE_BYTES
from checkpoint.storage.atomic_file import fsync_handle
from sharding.pretrained.files import INDEX, SINGLE
from sharding.pretrained.published import parameter_names, published_tensor
from sharding.pretrained.stored import StoredTensor, TensorSource
from sharding.pretrained.value_types import QUANTIZED

Floats = npt.NDArray[np.float32]
TYPES = {"float32": "F32", "bfloat16": "BF16", "float16": "F16", "int64": "I64"}
"""torch's name -> that of the format."""
ACTIVATION_SCALES = (".input_scale", ".input_zero_point", ".activation_scale", "attn.k_scale", "attn.v_scale")
"""Quantised models have these for kernels that also round activations. They mean nothing beside widened weights."""
PIECE_VALUES = 1 << 19
"""The most values of a tensor that are in memory together."""


@dataclass(frozen=True)
class Weight:
    """A tensor whose values are read when they are needed."""

    name: str
    shape: tuple[int, ...]
    dtype: str
    """A key of TYPES: its dtype in a file."""
    pieces: Callable[[], Iterable[Floats]]
    """Yields the rows of `row_ranges` in fp32."""

    @property
    def nbytes(self) -> int:
        """The size of the tensor in a file."""
        return math.prod(self.shape) * DTYPE_BYTES[self.dtype]


def row_ranges(shape: Sequence[int]) -> list[range]:
    """Return the rows of each piece of a tensor."""
    step = max(1, PIECE_VALUES // math.prod(shape[1:]))
    return [range(first, min(first + step, shape[0])) for first in range(0, shape[0], step)]


def narrowed(values: Floats, dtype: str) -> npt.NDArray[Any]:
    """Round finite fp32 values to `dtype`, to nearest with ties to even. bf16 is returned as its bits, in uint16."""
    if dtype != "bfloat16":
        with np.errstate(over="ignore", under="ignore"):
            return values.astype(dtype, copy=False)
    bits = values.view(np.uint32)
    # bf16 is the upper half of fp32. Adding 0x7FFF, and 1 more if that half is odd, rounds to nearest even.
    return ((bits + (0x7FFF + ((bits >> 16) & 1))) >> 16).astype(np.uint16)


def widened(values: npt.NDArray[Any]) -> Floats:
    """Return what `narrowed` has returned as fp32."""
    if values.dtype == np.uint16:
        return (values.astype(np.uint32) << 16).view(np.float32)
    return values.astype(np.float32, copy=False)


def weights_of(stored: Mapping[str, StoredTensor]) -> dict[str, Weight]:
    """Return the tensors that have one of TYPES. A quantised matrix is widened, and counts as bf16."""
    types = {theirs: ours for ours, theirs in TYPES.items()} | dict.fromkeys(QUANTIZED, "bfloat16")

    def weight(name: str, source: TensorSource) -> Weight:
        return Weight(
            name, source.shape, types[source.dtype], lambda: map(source.floats, row_ranges(source.shape or (1,)))
        )

    names = [name for name in parameter_names(stored) if not name.endswith(ACTIVATION_SCALES)]
    published = {name: published_tensor(stored.get, name) for name in names}
    return {
        name: weight(name, tensor) for name, tensor in published.items() if tensor is not None and tensor.dtype in types
    }


def write_weights(path: Path, weights: Sequence[Weight], advance: Callable[[int], None]) -> None:
    """Write one file; `advance` gets the bytes of each piece. Raises OSError, and ValueError if a value overflows."""
    weights = sorted(weights, key=lambda weight: -DTYPE_BYTES[weight.dtype])  # so that all are aligned
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    end = 0
    for weight in weights:
        header[weight.name] = {
            "dtype": TYPES[weight.dtype],
            "shape": weight.shape,
            "data_offsets": [end, end + weight.nbytes],
        }
        end += weight.nbytes
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    with path.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for weight in weights:
            for piece in weight.pieces():
                values = np.ascontiguousarray(narrowed(piece, weight.dtype))
                if weight.dtype == "float16" and np.isinf(values).any():
                    raise ValueError(f"{weight.name} has values that are too large for fp16. Use --dtype bf16.")
                advance(file.write(values.data.cast("B")))
        file.flush()
        fsync_handle(file.fileno(), path.parent)


def write_shards(folder: Path, weights: Sequence[Weight], shard_bytes: int, advance: Callable[[int], None]) -> None:
    """Write a model as transformers does: one file, or several of at most `shard_bytes` or one tensor, and an index."""
    shards: list[list[Weight]] = []
    room = 0
    for weight in weights:
        if weight.nbytes > room:
            shards.append([])
            room = shard_bytes
        shards[-1].append(weight)
        room -= weight.nbytes
    if len(shards) == 1:
        write_weights(folder / SINGLE, weights, advance)
        return
    files = {f"model-{number:05d}-of-{len(shards):05d}.safetensors": shard for number, shard in enumerate(shards, 1)}
    for name, shard in files.items():
        write_weights(folder / name, shard, advance)
    index = {
        "metadata": {"total_size": sum(weight.nbytes for weight in weights)},
        "weight_map": {weight.name: name for name, shard in files.items() for weight in shard},
    }
    (folder / INDEX).write_text(json.dumps(index, indent=2) + "\n")
