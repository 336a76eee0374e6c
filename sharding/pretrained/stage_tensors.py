"""Lists the pretrained tensors of one stage: their shapes, their files and their bytes. Does not import torch.

A parameter has *our name*, such as `layers.5.attention.q.weight`, and a *place*: its name and layout in the model's
files. Its *held* form is the one that the run keeps, which may be quantised. `StageBytes` presents a stage's held
tensors as one stream of bytes, which a participant can pass on to a joiner.
"""

from __future__ import annotations

import bisect
import itertools
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from sharding.architecture import Architecture, Role, Stored, TensorSpec
from sharding.config import ModelConfig
from sharding.plan.partition import StageSpec
from sharding.plan.presets import adapted_matrices, block_matrices
from sharding.pretrained.files import SINGLE, WeightFiles
from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.names import EMBEDDING, HEAD, IN_BLOCK, hub_name, is_adapter
from sharding.pretrained.new_tokens import with_added_rows
from sharding.pretrained.published import part_names, published_tensor
from sharding.pretrained.quantized_cache import quantized
from sharding.pretrained.scaled_matrices import Find
from sharding.pretrained.stored import TensorSource, stored_tensors
from sharding.pretrained.value_types import ITEM_TYPES, PLAIN, QUANTIZED, SCALED, stored_bytes

Shapes = Mapping[str, tuple[int, ...]]
TYPE_BYTES = {"F32": 4, "BF16": 2, "F16": 2}
"""The bytes of an element, by the name that safetensors has for its type."""


def parameter_shapes(model: ModelConfig, stage: StageSpec) -> dict[str, tuple[int, ...]]:
    """Return the parameters of a stage, by our names."""
    if model.generic:
        return _described_shapes(model, model.generic, stage)
    width = model.hidden_size
    table = (model.vocab_size, width)
    blocks = _block_shapes(model)
    shapes: dict[str, tuple[int, ...]] = {"embedding.weight": table} if stage.embedding else {}
    shapes |= {f"layers.{layer}.{name}": shape for layer in stage.layers for name, shape in blocks[layer].items()}
    if stage.head:
        shapes |= {"norm.weight": (width,), "head.weight": table}
    return shapes


def _block_shapes(model: ModelConfig) -> list[Shapes]:
    """Return the parameters of each layer's block."""
    if custom := model.custom:
        kinds = [kind.shapes | kind.adapters(model.lora_rank, adapted_matrices(model)) for kind in custom.kinds]
        return [kinds[kind] for kind in custom.layers]
    matrices = block_matrices(model)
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
            block[f"{ours}.weight"] = (model.hidden_size,)
        elif model.family == "qwen3":
            block[f"{ours}.weight"] = (model.head_size,)
    return [block] * model.num_layers


def _described_shapes(model: ModelConfig, architecture: Architecture, stage: StageSpec) -> dict[str, tuple[int, ...]]:
    def of_end(tensors: Sequence[TensorSpec]) -> dict[str, tuple[int, ...]]:
        tables = {table.alias: (model.vocab_size, table.shape[1]) for table in architecture.tables}
        return {tensor.alias: tables.get(tensor.alias, tensor.held_shape) for tensor in tensors}

    kinds = [list(kind.shapes(model.lora_rank, model.lora_targets)) for kind in architecture.kinds]
    layers = {
        f"layers.{layer}.{name}": shape for layer in stage.layers for name, shape in kinds[architecture.layers[layer]]
    }
    return of_end(architecture.first * stage.embedding) | layers | of_end(architecture.last * stage.head)


def stored_place(model: ModelConfig, name: str, shape: Sequence[int]) -> Stored:
    """Return where the files of a model have a parameter, or where the file of an adapter has one of its matrices."""
    if model.block and name.startswith("layers."):  # an export keeps the block's own names
        return Stored(f"base_model.model.model.{name}" if is_adapter(name) else f"model.{name}", tuple(shape))
    if not model.generic:
        return Stored(hub_name(name), tuple(shape))
    if is_adapter(name):
        return Stored(f"base_model.model.{model.generic.layers_path}{name.removeprefix('layers')}", tuple(shape))
    tensor, place = model.generic.find(name)
    return replace(place, shape=tuple(shape)) if tensor.role is Role.PLAIN else place


def stage_places(model: ModelConfig, stage: StageSpec) -> dict[str, Stored]:
    """Return the places of the parameters that a stage takes from a pretrained model."""
    shapes = parameter_shapes(model, stage)
    return {name: stored_place(model, name, shape) for name, shape in shapes.items() if not is_adapter(name)}


def table_names(model: ModelConfig) -> tuple[str, ...]:
    """Return the names of the embedding and of the head in the model's files."""
    return tuple(table.stored for table in model.generic.tables) if model.generic else (EMBEDDING, HEAD)


def stage_shapes(model: ModelConfig, stage: StageSpec) -> dict[str, tuple[int, ...]]:
    """Return the tensors that a stage takes from a pretrained model, by their names in the model's files."""
    return {place.name: place.shape for place in stage_places(model, stage).values()}


def stored_names(model: ModelConfig, name: str) -> tuple[str, ...]:
    """Return the names under which a tensor is looked for. Of tied embeddings, a file has one or both."""
    return (name, *table_names(model)) if model.tie_embeddings and name in table_names(model) else (name,)


def stage_files(model: ModelConfig, stage: StageSpec, files: WeightFiles) -> list[str]:
    """Return the names of the files that hold tensors of a stage."""
    if not files.index:
        return [SINGLE]
    holding: set[str] = set()
    for name in stage_shapes(model, stage):
        candidates = map(part_names, stored_names(model, name))
        file_sets = ({files.index[part] for part in parts if part in files.index} for parts in candidates)
        holding |= next(filter(None, file_sets), set())
    return sorted(holding)


def file_header(shapes: Shapes, types: Sequence[str]) -> bytes:
    """Return what comes before the bytes of these tensors in a safetensors file.

    With quantised types, only Tessera reads that file.
    """
    header = {}
    end = 0
    for (name, shape), dtype in zip(shapes.items(), types, strict=True):
        start = end
        end = end + stored_bytes(dtype, math.prod(shape))
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": (start, end)}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def required_tensor(model: ModelConfig, find: Find, name: str, shape: Sequence[int]) -> TensorSource:
    """Return the tensor that has a name in a model's files. Raises PretrainedError if it is not as the settings say."""
    is_quantized = model.published_4bit or model.published_format
    aliases = stored_names(model, name)
    candidates = (published_tensor(find, alias) if is_quantized else find(alias) for alias in aliases)
    where = f"The model {model.pretrained}"
    if (tensor := next(filter(None, candidates), None)) is None:
        raise PretrainedError(f"{where} has no tensor {name}, which its config.json calls for.")
    if tensor.dtype not in held_types(model):
        raise PretrainedError(f"{where} has {name} as {tensor.dtype!r:.20}: only fp32, bf16 and fp16 are read.")
    if tuple(shape[:1]) == (model.vocab_size,):
        tensor = with_added_rows(model, tensor)
    if tensor.shape != tuple(shape):
        raise PretrainedError(f"{where} has {name} of shape {tensor.shape}, but its config.json says {tuple(shape)}.")
    return tensor


def quantized_type(model: ModelConfig) -> str:
    """Return the type that a run rounds its matrices to, or that bitsandbytes has; empty if there is none."""
    dtype = (model.published_4bit or model.frozen).upper()
    return dtype if dtype in QUANTIZED else ""


def held_types(model: ModelConfig) -> set[str]:
    """Return the types that the pretrained tensors of a run may have."""
    published = SCALED if model.published_format else ()
    ids = "I64" if model.generic else ""  # some routers have a table of them
    return {*PLAIN, *published, quantized_type(model), ids} - {""}


def held_form(tensor: TensorSource, model: ModelConfig, *, quantizes: bool) -> TensorSource:
    """Return a tensor as the run holds it. In a model published in 4 bits, unquantised tensors stay so."""
    dtype = quantized_type(model)
    return quantized(tensor, dtype) if dtype and quantizes and not model.published_4bit else tensor


def held_tensors(model: ModelConfig, stage: StageSpec, paths: Sequence[Path]) -> Iterator[TensorSource]:
    """Yield the tensors of `stage_shapes` from these files, quantised as the run says. Raises PretrainedError."""
    stored = {name: tensor for path in paths for name, tensor in stored_tensors(path).items()}
    places = stage_places(model, stage)
    matrices = {place.name for name, place in places.items() if _is_held_matrix(model, name, place)}
    for name, shape in stage_shapes(model, stage).items():
        yield held_form(required_tensor(model, stored.get, name, shape), model, quantizes=name in matrices)


def _is_held_matrix(model: ModelConfig, name: str, place: Stored) -> bool:
    """Whether a tensor of the files is the weight of a linear layer as it is. A shard quantises the others itself."""
    if not name.startswith("layers.") or len(place.shape) != 2 or place.transposed:
        return False
    return not model.generic or model.generic.find(name)[0].role in (Role.LINEAR, Role.EXPERTS)


class StageBytes:
    """The bytes of `held_tensors`, one tensor after the other, however the files divide the model.

    Raises PretrainedError if the files do not have them.
    """

    def __init__(self, model: ModelConfig, stage: StageSpec, paths: Sequence[Path]) -> None:
        self._tensors = list(held_tensors(model, stage, paths))
        self.types = tuple(tensor.dtype for tensor in self._tensors)
        self._starts = [0, *itertools.accumulate(tensor.nbytes for tensor in self._tensors)]
        self.nbytes = self._starts[-1]

    def read_into(self, start: int, buffer: memoryview) -> None:
        """Fill a buffer with the bytes from `start` on, as far as there are any. Raises OSError."""
        while buffer and start < self.nbytes:
            number = bisect.bisect_right(self._starts, start) - 1
            tensor = self._tensors[number]
            count = min(len(buffer), self._starts[number + 1] - start)
            offset = start - self._starts[number]
            size = ITEM_TYPES[tensor.dtype].itemsize
            try:
                items = tensor.items(offset // size, -(-(offset + count) // size))
            except PretrainedError as error:
                raise OSError(str(error)) from None
            buffer[:count] = items.view("u1")[offset % size :][:count].data
            start = start + count
            buffer = buffer[count:]
