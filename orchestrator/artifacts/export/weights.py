"""The tensors of an export, under the names of transformers and peft: from the checkpoint, or merged with the base.

Each is a `Weight`, whose values are read only while it is written. Without LoRA they come from the checkpoint. With
LoRA, the frozen weights come from the *base*, the pretrained model, and the adapters are added to them. A `Stored` (a
*place*) says under which name and in which form a parameter appears in transformers' files.

A *generic* model is computed by the modules of transformers. Its files may have several of our parameters in one
tensor, such as all experts of a layer, and *towers* that no stage has, such as an encoder of images. Towers are copied
from the base. `original` always has the base's tensors by name, and is empty if they are neither needed nor at hand.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from checkpoint.format.errors import DivergedError
from checkpoint.format.slices import TensorSlice
from orchestrator.artifacts.export.safetensors_files import (
    Floats,
    Weight,
    narrowed,
    row_ranges,
    weights_of,
    widened,
)
from orchestrator.artifacts.export.saved_model import SavedModel
from orchestrator.artifacts.export.trained_rows import row_adapter, with_changed_rows
from orchestrator.artifacts.saved.whole_download import download_model
from sharding.architecture import EXACT_TERMS, Stored
from sharding.config import ModelConfig
from sharding.plan.partition import whole_stage
from sharding.pretrained.files import WeightFiles
from sharding.pretrained.hub import PretrainedError, cached_file, is_folder
from sharding.pretrained.model_tensors import ModelTensors
from sharding.pretrained.names import EMBEDDING, HEAD, is_adapter
from sharding.pretrained.stage_tensors import (
    parameter_shapes,
    required_tensor,
    stage_places,
    stored_names,
    stored_place,
    table_names,
)
from sharding.pretrained.stored import stored_tensors

ORIGINAL = "original"
"""In place of a dtype, this gives each tensor the dtype that it has in the pretrained model."""


def saved_tensor(saved: SavedModel, name: str, shape: tuple[int, ...]) -> Iterator[Floats]:
    """Yield the pieces of a tensor of the checkpoint. Raises CheckpointError."""
    whole = TensorSlice(name, "float32", shape, (0,) * len(shape), shape)
    pieces = [whole.take_rows(rows.start, rows.stop) for rows in row_ranges(shape or (1,))]
    for values in saved.reader.read_arrays(pieces):
        if not np.isfinite(values).all():
            raise DivergedError(name)
        yield values


def trained_weight(saved: SavedModel, name: str, shape: tuple[int, ...]) -> Weight:
    """Return a parameter of the checkpoint, by our name for it."""
    return Weight(
        stored_place(saved.model, name, shape).name,
        shape,
        "float32",
        lambda: saved_tensor(saved, f"model.{name}", shape),
    )


def adapter_weights(saved: SavedModel) -> list[Weight]:
    """Return LoRA's matrices."""
    shapes = parameter_shapes(saved.model, whole_stage(saved.model))
    weights = [trained_weight(saved, name, shape) for name, shape in shapes.items() if is_adapter(name)]
    for end, module in modules_with_rows(saved.model).items():
        rows = saved.model.vocab_size, saved.model.trained_tokens, _changed_rows(saved, end)
        weights += row_adapter(module, *rows, is_embedding=end == "embedding")
    return weights


def modules_with_rows(model: ModelConfig) -> dict[str, str]:
    """Return transformers' names of the embedding and the head by ours, if some of their rows are trained."""
    paths = [table.path for table in model.generic.tables] if model.generic else [EMBEDDING, HEAD]
    ends = zip(("embedding", "head"), paths, strict=True)
    return {end: path.removesuffix(".weight") for end, path in ends if model.trained_tokens}


def _changed_rows(saved: SavedModel, end: str) -> Floats:
    width = parameter_shapes(saved.model, whole_stage(saved.model))[f"{end}.weight"][1]
    return np.concatenate([*saved_tensor(saved, f"model.{end}.token_rows", (len(saved.model.trained_tokens), width))])


def model_weights(saved: SavedModel, dtype: str) -> tuple[list[Weight], bool]:
    """Return the tensors of the whole model, with any adapters merged, and whether its head is its embedding.

    Without a `dtype`, they have the dtypes of the pretrained model if that loses nothing, and else fp32.
    Raises CheckpointError, PretrainedError.
    """
    model = saved.model
    original = _original(saved)
    shapes = parameter_shapes(model, whole_stage(model))
    places = stage_places(model, whole_stage(model))
    grouped: dict[str, list[str]] = {}
    for name, place in places.items():
        grouped.setdefault(place.name, []).append(name)
    weights: dict[str, Weight] = {}
    for stored, names in grouped.items():
        place = places[names[0]]
        if model.lora_rank:
            weights[stored] = _merged(saved, names[0], _frozen(model, original, place), shapes)
        else:
            weights[stored] = as_stored([trained_weight(saved, name, shapes[name]) for name in names], place)
    embedding, head = table_names(model)
    is_tied = model.tie_embeddings and _are_equal(weights[embedding], weights[head])
    if is_tied and head not in original:
        del weights[head]
    if model.generic:  # its config also names the parts that no stage has, such as an encoder of images
        weights |= {name: weight for name, weight in original.items() if name not in weights}
    buffers = _buffer_types(model, places, original)
    typed = _in_type(saved, [weight for name, weight in weights.items() if name not in buffers], dtype, original)
    return [
        *typed,
        *(dataclasses.replace(weights[name], dtype=own_dtype) for name, own_dtype in buffers.items()),
    ], is_tied


def _original(saved: SavedModel) -> dict[str, Weight]:
    """Return the tensors of the pretrained model, if the export needs them or this machine has them anyway."""
    if saved.model.lora_rank or (saved.model.generic and saved.model.generic.has_towers):
        download_model(saved.required_base())
        original = _base_weights(saved.required_base())
        return original | _with_added_rows(saved.required_base(), original)
    return _base_weights(saved.base) if saved.base is not None and _is_here(saved.base) else {}


def _in_type(saved: SavedModel, weights: list[Weight], dtype: str, original: dict[str, Weight]) -> list[Weight]:
    """Return the weights in `dtype`. If that is empty, use the base's dtypes where no value changes, or else fp32."""
    model = saved.model
    if dtype == ORIGINAL:
        if not model.is_pretrained:
            raise PretrainedError("This model has not started from a pretrained one. Leave --dtype original out.")
        original = original or _base_weights(saved.required_base())
        usual = max(original.values(), key=lambda weight: weight.nbytes)  # for a head that was tied
        return [dataclasses.replace(weight, dtype=original.get(weight.name, usual).dtype) for weight in weights]
    if dtype:
        return _typed(weights, dtype)
    candidates = [_typed(weights, narrow) for narrow in ("bfloat16", "float16") if model.pretrained_hash]
    if original:
        candidates = [
            [dataclasses.replace(weight, dtype=original.get(weight.name, weight).dtype) for weight in weights]
        ]
    return next((typed for typed in candidates if all(map(_is_exact, typed))), _typed(weights, "float32"))


def _typed(weights: Sequence[Weight], dtype: str) -> list[Weight]:
    return [dataclasses.replace(weight, dtype=dtype) for weight in weights]


def _is_exact(weight: Weight) -> bool:
    """Whether rounding a weight to its dtype changes no value."""
    pieces = () if weight.dtype == "float32" else weight.pieces()
    return all(np.array_equal(widened(narrowed(piece, weight.dtype)), piece) for piece in pieces)


def _are_equal(first: Weight, second: Weight) -> bool:
    return all(np.array_equal(*pair) for pair in zip(first.pieces(), second.pieces(), strict=True))


def _is_here(base: ModelConfig) -> bool:
    """Whether this machine has a model's weights. They are not downloaded only to see their dtypes."""
    if is_folder(base.pretrained):
        return True
    if cached_file(base.pretrained, base.revision, "config.json") is None:
        return False
    names = WeightFiles.of(base.pretrained, base.revision).names
    return all(cached_file(base.pretrained, base.revision, name) for name in names)


def _base_weights(base: ModelConfig) -> dict[str, Weight]:
    files = WeightFiles.of(base.pretrained, base.revision)
    pin = "" if is_folder(base.pretrained) else base.pretrained_hash  # `locate_base` has compared a folder
    paths = [files.verified(file, pin) for file in files.names]
    return weights_of({name: tensor for path in paths for name, tensor in stored_tensors(path).items()})


def _with_added_rows(base: ModelConfig, original: dict[str, Weight]) -> dict[str, Weight]:
    """Return the stored embedding and head with the rows of `model.added_tokens`, as the stages had them."""

    def extended(weight: Weight) -> Weight:
        shape = (base.vocab_size, *weight.shape[1:])
        table = required_tensor(base, ModelTensors(base).find, weight.name, shape)
        return dataclasses.replace(weight, shape=shape, pieces=lambda: map(table.floats, row_ranges(shape)))

    return {name: extended(original[name]) for name in table_names(base) if base.added_tokens and name in original}


def _frozen(model: ModelConfig, original: dict[str, Weight], place: Stored) -> Weight:
    """Return the base's tensor for a place. Raises PretrainedError if it is missing or has another shape."""
    wanted = place.name
    shape = place.shape
    weight = next((original[name] for name in stored_names(model, wanted) if name in original), None)
    if weight is None or weight.shape != shape:
        raise PretrainedError(f"The model {model.pretrained} has no tensor {wanted} of shape {shape}.")
    return dataclasses.replace(weight, name=wanted)


def _merged(saved: SavedModel, name: str, frozen: Weight, shapes: Mapping[str, tuple[int, ...]]) -> Weight:
    """Return W + alpha / rank * B A if the matrix has an adapter."""
    model = saved.model
    layer = name.removesuffix(".weight")
    if layer in modules_with_rows(model):
        return with_changed_rows(frozen, model.trained_tokens, _changed_rows(saved, layer))
    if f"{layer}.lora_A.weight" not in shapes:
        return frozen
    outputs, inputs = shapes[name]
    rank = model.lora_rank

    def pieces() -> Iterator[Floats]:
        down = np.concatenate([*saved_tensor(saved, f"model.{layer}.lora_A.weight", (rank, inputs))])
        up = np.concatenate([*saved_tensor(saved, f"model.{layer}.lora_B.weight", (outputs, rank))])
        if stored_place(model, name, shapes[name]).transposed:
            up, down = down.T, up.T  # (B A)^T = A^T B^T
        for rows, values in zip(row_ranges(frozen.shape), frozen.pieces(), strict=True):
            change = up[rows.start : rows.stop] @ down * np.float32(model.lora_alpha / rank)
            yield np.where(change == 0, values, values + change)  # adding 0 would change the sign of -0

    return dataclasses.replace(frozen, pieces=pieces)


def as_stored(parameters: Sequence[Weight], place: Stored) -> Weight:
    """Return the tensor of the files for one parameter, or for those of all experts. One is in memory at a time."""
    if not (place.terms or place.transposed or place.expert is not None):
        return parameters[0]

    def pieces() -> Iterator[Floats]:
        for weight in parameters:
            values = np.concatenate([*weight.pieces()])
            # The checkpoint has this tensor as several terms, whose sum is its value.
            if place.terms > 1:
                values = values.reshape(place.terms, -1).sum(0)
            yield values.T if place.transposed else values

    return Weight(place.name, place.shape, "float32", pieces)


def _buffer_types(model: ModelConfig, places: Mapping[str, Stored], original: Mapping[str, Weight]) -> dict[str, str]:
    """Return the dtypes of the tensors that are no weights, by name. Rounding them would choose other experts."""
    if not model.generic:
        return {}
    dtypes = {name: weight.dtype for name, weight in original.items() if weight.dtype == "int64"}
    for name, place in places.items():
        if place.terms == EXACT_TERMS:
            exact = "int64" if model.generic.find(name)[0].is_integer else "float32"
            dtypes[place.name] = original[place.name].dtype if place.name in original else exact
    return dtypes
