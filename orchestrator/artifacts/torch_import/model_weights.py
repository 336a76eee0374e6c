"""Finds the weights of a model among all tensors of a checkpoint, and checks them against the model's config.

A checkpoint may also have an optimizer, several models, and names that wrappers have prefixed. `model_weights` finds
the model by the name of its embedding, strips the prefixes, and returns the tensors as transformers' files would have
them.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import lru_cache, partial
from typing import Any

import torch
from torch import Tensor

from orchestrator.artifacts.export.safetensors_files import TYPES, Floats, Weight, row_ranges
from orchestrator.artifacts.torch_import import torchtitan_names
from orchestrator.artifacts.torch_import.saved_tensors import CheckpointError, SavedTensor
from sharding.extensions import Hook

WRAPPERS = ("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")
"""What `torch.compile`, activation checkpointing and FSDP put into names, at any depth."""
COMPUTED = ("inv_freq", "freqs_cis", "rope_cache", "rope.cache")
"""The endings of buffers that follow from the config."""
TRAINING_STATE = ("optimizer", "lr_scheduler", "train_state", "dataloader", "ema")
"""torchtitan keeps these beside the model's tensors, without a key for the model."""
_LAYER = re.compile(r".*?\.\d+\.")
Tensors = Mapping[str, SavedTensor]
_SAVED_TENSORS: Hook[Callable[..., dict[str, Tensor]]] = Hook("sharding", "tensors", "saved_tensors")


def model_weights(saved: Tensors, model: Any, key: str | None = None) -> list[Weight]:
    """Return the weights as transformers would save them. Raises CheckpointError unless they are exactly the model's.

    For example, `module._orig_mod.model.embed_tokens.weight` loses the wrapper `_orig_mod`, and shows that the model is
    under the key `module`. The tensors may have the form that transformers has in memory (`in_memory`) or the one in
    its files (`in_files`). They are checked against whichever shares more names with them.

    Args:
        saved: all tensors of a checkpoint.
        model: transformers' model, on the meta device.
        key: under which the checkpoint has the model, if it has several.
    """
    saved = {".".join(part for part in name.split(".") if part not in WRAPPERS): saved[name] for name in saved}
    in_memory = model.state_dict(keep_vars=True)
    in_files = _as_saved(model)
    embedding = next(name for name, value in in_memory.items() if value is model.get_input_embeddings().weight)
    tensors = _below_key(saved, (embedding, torchtitan_names.EMBEDDING), key)
    if torchtitan_names.EMBEDDING in tensors:
        tensors = torchtitan_names.from_torchtitan(tensors, model.config)
    # The experts of transformers 5 are one tensor in memory. In its files and in earlier releases, each has its own.
    expected = max((in_memory, in_files), key=lambda names: len(names.keys() & tensors.keys()))
    tensors = _without_ties(tensors, in_memory)
    _check_fit(tensors, expected, optional=_tied(in_memory))
    if expected is in_files:
        return [_weight(name, tensor) for name, tensor in tensors.items()]
    return [_weight(name, tensor) for name, tensor in _as_in_files(tensors, model).items()]


def _below_key(saved: Tensors, embeddings: Collection[str], key: str | None) -> dict[str, SavedTensor]:
    """Return the tensors of the one model in a checkpoint, which is found by its embedding."""
    prefixes = {name.removesuffix(end) for name in saved for end in embeddings if f".{name}".endswith(f".{end}")}
    keys = sorted(prefix.removesuffix(".") for prefix in prefixes)
    if not keys:
        example = f"such as {next(iter(saved))!r}" if saved else "if it has any"
        raise CheckpointError(
            f"The checkpoint's tensors, {example}, have the names of neither transformers' model of this config nor "
            "torchtitan's."
        )
    if key is None and len(keys) == 1:
        (key,) = keys
    if key not in keys:
        raise CheckpointError(
            f"Choose the checkpoint's model with --key, which is one of {', '.join(map(repr, keys))}."
        )
    prefix = f"{key}." if key else ""
    others = (
        *(f"{other}." for other in keys if len(other) > len(key)),
        *(f"{prefix}{name}." for name in TRAINING_STATE),
    )
    return {
        name.removeprefix(prefix): tensor
        for name, tensor in saved.items()
        if name.startswith(prefix) and not name.startswith(others) and not name.endswith(COMPUTED)
    }


def _tied(state: Mapping[str, Tensor]) -> dict[str, str]:
    """Return each further name of a tensor -> its first one."""
    first_names = {id(value): name for name, value in reversed(list(state.items()))}
    return {name: first_names[id(value)] for name, value in state.items() if first_names[id(value)] != name}


def _without_ties(tensors: Tensors, state: Mapping[str, Tensor]) -> dict[str, SavedTensor]:
    """Return the tensors without the further names of tied ones. Raises CheckpointError if tied tensors differ."""
    remaining = dict(tensors)
    for name, first in _tied(state).items():
        copy = remaining.pop(name, None)
        if copy is not None and first in remaining and not torch.equal(copy.read(), remaining[first].read()):
            raise CheckpointError(
                f"The config ties {name} to {first}, but they differ: set tie_word_embeddings to false."
            )
    return remaining


def _check_fit(tensors: Tensors, expected: Mapping[str, Tensor], optional: Collection[str]) -> None:
    """Raise CheckpointError unless the tensors have the expected names and shapes, and a dtype that can be saved."""
    for name, tensor in tensors.items():
        if name not in expected:
            raise CheckpointError(
                f"The checkpoint's model has {name!r}, and the model of the config has no such tensor."
            )
        if tensor.shape != expected[name].shape:
            raise CheckpointError(
                f"{name} has the shape {list(tensor.shape)} in the checkpoint, but {list(expected[name].shape)} in the "
                "model of the config."
            )
        if _type_name(tensor.dtype) not in TYPES:
            raise CheckpointError(f"{name} has the type {_type_name(tensor.dtype)}: save it as fp32, bf16 or fp16.")
    if missing := [name for name in expected if name not in tensors and name not in optional]:
        raise CheckpointError(f"The model of the config has {missing[0]}, and the checkpoint lacks it.")


def _as_in_files(tensors: Tensors, model: Any) -> dict[str, SavedTensor]:
    """Return the tensors with the names and shapes of transformers' files. One layer is in memory at a time."""
    layers: defaultdict[str, list[str]] = defaultdict(list)
    for name in tensors:
        prefix = _LAYER.match(name)
        layers[prefix[0] if prefix else name].append(name)

    @lru_cache(maxsize=1)
    def converted(layer: str) -> dict[str, Tensor]:
        return _as_saved(model, {name: tensors[name].read() for name in layers[layer]})

    def read(layer: str, name: str) -> Tensor:
        return converted(layer)[name]

    in_files = {}
    for layer, names in layers.items():
        empty = {name: torch.empty(tensors[name].shape, dtype=tensors[name].dtype, device="meta") for name in names}
        for name, value in _as_saved(model, empty).items():
            in_files[name] = SavedTensor(tuple(value.shape), value.dtype, partial(read, layer, name))
    return in_files


def _weight(name: str, tensor: SavedTensor) -> Weight:
    def pieces() -> Iterator[Floats]:
        values = tensor.read().reshape(tensor.shape or (1,))
        for rows in row_ranges(values.shape):
            piece = values[rows.start : rows.stop].float().contiguous()
            if not piece.isfinite().all():
                raise CheckpointError(f"{name} has values that are not finite: import an earlier checkpoint.")
            yield piece.numpy()

    return Weight(name, tensor.shape, _type_name(tensor.dtype), pieces)


def main_type(weights: Collection[Weight]) -> str:
    """Return the dtype that most bytes of the weights have."""
    sizes: Counter[str] = Counter()
    for weight in weights:
        sizes[weight.dtype] += weight.nbytes
    return sizes.most_common(1)[0][0]


def _type_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _as_saved(model: Any, tensors: dict[str, Tensor] | None = None) -> dict[str, Tensor]:
    """Return these tensors of transformers' model, or all, as its files would have them."""
    return _SAVED_TENSORS.require("tessera import")(model, tensors)
