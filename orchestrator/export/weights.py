"""The tensors of an export, under the names of transformers and peft: from the checkpoint, or merged with the base."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence

import numpy as np

from checkpoint.format.errors import DivergedError
from checkpoint.format.slices import TensorSlice
from orchestrator.export.safetensors_files import Floats, Weight, narrowed, read_weights, row_ranges, widened
from orchestrator.export.saved_model import SavedModel
from orchestrator.export.token_rows import row_adapter, with_changed_rows
from sharding.config import ModelConfig
from sharding.plan.partition import whole_stage
from sharding.plan.presets import adapted_matrices
from sharding.pretrained.files import WeightFiles
from sharding.pretrained.hub import PretrainedError, cached_file, is_folder
from sharding.pretrained.model_tensors import ModelTensors
from sharding.pretrained.names import EMBEDDING, HEAD, hub_name, is_adapter
from sharding.pretrained.stage_tensors import parameter_shapes, required_tensor, stored_names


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
    return Weight(hub_name(name), shape, "float32", lambda: saved_tensor(saved, f"model.{name}", shape))


def adapter_weights(saved: SavedModel) -> list[Weight]:
    """Return LoRA's matrices."""
    shapes = parameter_shapes(saved.model, whole_stage(saved.model))
    weights = [trained_weight(saved, name, one) for name, one in shapes.items() if is_adapter(name)]
    for end, module in modules_with_rows(saved.model).items():
        rows = saved.model.vocab_size, saved.model.trained_tokens, _changed_rows(saved, end)
        weights += row_adapter(module, *rows, is_embedding=end == "embedding")
    return weights


def modules_with_rows(model: ModelConfig) -> dict[str, str]:
    """Return transformers' names of the embedding and the head by ours, if some of their rows are trained."""
    return {
        end: hub_name(f"{end}.weight").removesuffix(".weight") for end in ("embedding", "head") if model.trained_tokens
    }


def _changed_rows(saved: SavedModel, end: str) -> Floats:
    width = parameter_shapes(saved.model, whole_stage(saved.model))[f"{end}.weight"][1]
    return np.concatenate([*saved_tensor(saved, f"model.{end}.token_rows", (len(saved.model.trained_tokens), width))])


def model_weights(saved: SavedModel, dtype: str) -> tuple[list[Weight], bool]:
    """Return the tensors of the whole model, with any adapters merged, and whether its head is its embedding.

    Without a `dtype`, they have the types of the pretrained model if that loses nothing, and else fp32.
    Raises CheckpointError, PretrainedError.
    """
    model = saved.model
    shapes = {name: one for name, one in parameter_shapes(model, whole_stage(model)).items() if not is_adapter(name)}
    if model.lora_rank:
        original = _base_weights(saved.required_base())
        original |= _with_added_rows(saved.required_base(), original)
        weights = [_merged(saved, name, _frozen(model, original, name, one)) for name, one in shapes.items()]
    else:
        original = _base_weights(saved.base) if saved.base is not None and _is_here(saved.base) else {}
        weights = [trained_weight(saved, name, one) for name, one in shapes.items()]
    is_tied = model.tie_embeddings and _are_equal(weights[0], weights[-1])
    if is_tied and HEAD not in original:
        weights.pop()
    if dtype:
        return _typed(weights, dtype), is_tied
    candidates = [_typed(weights, one) for one in ("bfloat16", "float16") if model.pretrained_hash]
    if original:
        candidates = [[dataclasses.replace(one, dtype=original.get(one.name, one).dtype) for one in weights]]
    return next((one for one in candidates if all(map(_is_exact, one))), _typed(weights, "float32")), is_tied


def _typed(weights: Sequence[Weight], dtype: str) -> list[Weight]:
    return [dataclasses.replace(one, dtype=dtype) for one in weights]


def _is_exact(weight: Weight) -> bool:
    pieces = () if weight.dtype == "float32" else weight.pieces()
    return all(np.array_equal(widened(narrowed(piece, weight.dtype)), piece) for piece in pieces)


def _are_equal(first: Weight, second: Weight) -> bool:
    return all(np.array_equal(*pair) for pair in zip(first.pieces(), second.pieces(), strict=True))


def _is_here(base: ModelConfig) -> bool:
    """Whether this machine has a model's weights. They are not downloaded only to see their types."""
    if is_folder(base.pretrained):
        return True
    if cached_file(base.pretrained, base.revision, "config.json") is None:
        return False
    names = WeightFiles.of(base.pretrained, base.revision).names
    return all(cached_file(base.pretrained, base.revision, name) for name in names)


def _base_weights(base: ModelConfig) -> dict[str, Weight]:
    files = WeightFiles.of(base.pretrained, base.revision)
    pin = "" if is_folder(base.pretrained) else base.pretrained_hash  # `locate_base` has compared a folder
    return {name: one for file in files.names for name, one in read_weights(files.verified(file, pin)).items()}


def _with_added_rows(base: ModelConfig, original: dict[str, Weight]) -> dict[str, Weight]:
    """Return the stored embedding and head with the rows of `model.added_tokens`, as the stages had them."""

    def extended(weight: Weight) -> Weight:
        shape = (base.vocab_size, *weight.shape[1:])
        table = required_tensor(base, ModelTensors(base).find, weight.name, shape)
        return dataclasses.replace(weight, shape=shape, pieces=lambda: map(table.floats, row_ranges(shape)))

    return {name: extended(original[name]) for name in (EMBEDDING, HEAD) if base.added_tokens and name in original}


def _frozen(model: ModelConfig, original: dict[str, Weight], name: str, shape: tuple[int, ...]) -> Weight:
    wanted = hub_name(name)
    found = next((original[one] for one in stored_names(model, wanted) if one in original), None)
    if found is None or found.shape != shape:
        raise PretrainedError(f"The model {model.pretrained} has no tensor {wanted} of shape {shape}.")
    return dataclasses.replace(found, name=wanted)


def _merged(saved: SavedModel, name: str, frozen: Weight) -> Weight:
    """Return W + alpha / rank * B A if the matrix has an adapter."""
    model, layer = saved.model, name.removesuffix(".weight")
    if layer in modules_with_rows(model):
        return with_changed_rows(frozen, model.trained_tokens, _changed_rows(saved, layer))
    if frozen.name.split(".")[-2] not in adapted_matrices(model) or layer == name:
        return frozen
    (outputs, inputs), rank = frozen.shape, model.lora_rank

    def pieces() -> Iterator[Floats]:
        down = np.concatenate([*saved_tensor(saved, f"model.{layer}.lora_A.weight", (rank, inputs))])
        up = np.concatenate([*saved_tensor(saved, f"model.{layer}.lora_B.weight", (outputs, rank))])
        for rows, values in zip(row_ranges(frozen.shape), frozen.pieces(), strict=True):
            change = up[rows.start : rows.stop] @ down * np.float32(model.lora_alpha / rank)
            yield np.where(change == 0, values, values + change)  # adding 0 would change the sign of -0

    return dataclasses.replace(frozen, pieces=pieces)
