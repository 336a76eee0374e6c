"""The pretrained tensors of one stage: their shapes, their files and their bytes. Does not import torch."""

from __future__ import annotations

import bisect
import itertools
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path

from sharding.config import ModelConfig
from sharding.plan.partition import StageSpec
from sharding.plan.presets import adapted_matrices, block_matrices
from sharding.pretrained.files import SINGLE, WeightFiles
from sharding.pretrained.hub import MAX_JSON_BYTES
from sharding.pretrained.names import EMBEDDING, HEAD, IN_BLOCK, hub_name, is_adapter

Shapes = Mapping[str, tuple[int, ...]]
TYPE_BYTES = {"F32": 4, "BF16": 2, "F16": 2}
"""Of an element, by the name that safetensors has for its type."""


def parameter_shapes(model: ModelConfig, stage: StageSpec) -> dict[str, tuple[int, ...]]:
    """Return the parameters of `Stage`, by our names."""
    width, matrices = model.hidden_size, block_matrices(model)
    block: dict[str, tuple[int, ...]] = {}
    for ours, theirs in IN_BLOCK.items():
        kind = theirs.rpartition(".")[2]
        if kind in matrices:
            outputs, inputs = block[f"{ours}.weight"] = matrices[kind]
            if model.family == "qwen2" and kind in ("q_proj", "k_proj", "v_proj"):
                block[f"{ours}.bias"] = (outputs,)
            if kind in adapted_matrices(model):
                block[f"{ours}.lora_A.weight"] = (model.lora_rank, inputs)
                block[f"{ours}.lora_B.weight"] = (outputs, model.lora_rank)
        elif kind.endswith("layernorm"):
            block[f"{ours}.weight"] = (width,)
        elif model.family == "qwen3":
            block[f"{ours}.weight"] = (model.head_size,)
    table = (model.vocab_size, width)
    shapes: dict[str, tuple[int, ...]] = {"embedding.weight": table} if stage.embedding else {}
    shapes |= {f"layers.{layer}.{name}": one for layer in stage.layers for name, one in block.items()}
    if stage.head:
        shapes |= {"norm.weight": (width,), "head.weight": table}
    return shapes


def stage_shapes(model: ModelConfig, stage: StageSpec) -> dict[str, tuple[int, ...]]:
    """Return the tensors that a stage takes from a pretrained model, by their names in the model's files."""
    return {hub_name(name): one for name, one in parameter_shapes(model, stage).items() if not is_adapter(name)}


def stored_names(model: ModelConfig, name: str) -> tuple[str, ...]:
    """Return the names under which a tensor is looked for. Of tied embeddings, a file has one or both."""
    return (name, EMBEDDING, HEAD) if model.tie_embeddings and name in (EMBEDDING, HEAD) else (name,)


def stage_files(model: ModelConfig, stage: StageSpec, files: WeightFiles) -> list[str]:
    """Return the names of the files that hold tensors of a stage."""
    if not files.index:
        return [SINGLE]
    holding = (
        next((files.index[one] for one in stored_names(model, name) if one in files.index), "")
        for name in stage_shapes(model, stage)
    )
    return sorted(set(holding) - {""})


def file_header(shapes: Shapes, types: Sequence[str]) -> bytes:
    """Return what comes before the bytes of these tensors in a safetensors file."""
    header, end = {}, 0
    for (name, shape), dtype in zip(shapes.items(), types, strict=True):
        start, end = end, end + math.prod(shape) * TYPE_BYTES[dtype]
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": (start, end)}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


class StageBytes:
    """The tensors of a stage one after the other, as they are in safetensors files, however those divide the model.

    Raises OSError, and ValueError if the files do not have them.
    """

    def __init__(self, model: ModelConfig, stage: StageSpec, paths: Sequence[Path]) -> None:
        stored = {name: found for path in paths for name, found in _tensors(path).items()}
        self._places: list[tuple[Path, int]] = []
        types, sizes = [], []
        for name, shape in stage_shapes(model, stage).items():
            found = next((stored[one] for one in stored_names(model, name) if one in stored), None)
            if found is None or found[2] not in TYPE_BYTES or found[3] != shape:
                raise ValueError(f"its files have no tensor {name} of shape {shape}")
            self._places.append(found[:2])
            types.append(found[2])
            sizes.append(math.prod(shape) * TYPE_BYTES[found[2]])
        self.types = tuple(types)
        """Of each tensor, a key of TYPE_BYTES."""
        self._starts = [0, *itertools.accumulate(sizes)]
        self.nbytes = self._starts[-1]

    def read_into(self, start: int, buffer: memoryview) -> None:
        """Fill a buffer with the bytes from `start` on, as far as there are any. Raises OSError."""
        while buffer and start < self.nbytes:
            number = bisect.bisect_right(self._starts, start) - 1
            path, offset = self._places[number]
            count = min(len(buffer), self._starts[number + 1] - start)
            with path.open("rb") as file:
                file.seek(offset + start - self._starts[number])
                if file.readinto(buffer[:count]) != count:
                    raise OSError(f"{path.name} is cut short")
            start, buffer = start + count, buffer[count:]


def _tensors(path: Path) -> dict[str, tuple[Path, int, str, tuple[int, ...]]]:
    """Return file, offset, type and shape of each tensor in a file. The library tells no offsets."""
    with path.open("rb") as file:
        size = int.from_bytes(file.read(8), "little")
        text = file.read(min(size, MAX_JSON_BYTES))
    try:
        return {
            name: (path, 8 + size + one["data_offsets"][0], one["dtype"], tuple(one["shape"]))
            for name, one in json.loads(text).items()
            if name != "__metadata__"
        }
    except (ValueError, LookupError, TypeError, AttributeError):
        raise ValueError(f"{path.name} is no whole safetensors file") from None
