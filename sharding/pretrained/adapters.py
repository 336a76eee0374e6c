"""Reads a LoRA adapter that peft has saved, so that a run can continue to train it (`model.adapter`).

`Adapter.settings` gives the rank and the targets for the run's config, and refuses the variants of LoRA that Tessera
does not compute. `Adapter.value` gives the first value of each parameter. The *base* is the model that the adapter
belongs to. The file does not import torch.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Sequence
from typing import Any

import numpy as np

from sharding.config import ModelConfig
from sharding.plan.partition import whole_stage
from sharding.pretrained.files import INDEX, SINGLE, file_hash
from sharding.pretrained.hub import (
    HUB_NAME,
    PretrainedError,
    cached_file,
    is_folder,
    is_model_source,
    model_file,
    read_json,
)
from sharding.pretrained.names import TOKEN_ROWS, is_adapter
from sharding.pretrained.stage_tensors import parameter_shapes, stored_place
from sharding.pretrained.stored import stored_tensors
from sharding.pretrained.unreadable_models import ADAPTER_CONFIG
from sharding.pretrained.value_types import PLAIN, Floats

WEIGHTS = "adapter_model.safetensors"
_UNSUPPORTED = (
    "use_dora",
    "use_qalora",
    "lora_bias",
    "modules_to_save",
    "layer_replication",
    "alora_invocation_tokens",
)
_SAFE_STARTS = (True, False, None, "gaussian", "eva", "orthogonal")
"""The values of `init_lora_weights` that leave the base model unchanged. Others, such as PiSSA, change its weights,
and peft keeps adding such values."""
_VARIANT = re.compile(r"use_\w+|\w+_config")
_NO_VARIANTS = ("use_rslora", *(f"{name}_config" for name in ("eva", "loftq", "corda", "astra", "lora_ga", "runtime")))
"""Keys that match `_VARIANT` but are supported. An initialisation's settings stay in the file after peft has converted
the adapter into a plain one."""
_IN_LAYER = re.compile(r"base_model\.model\.((?:[^.\d][^.]*\.)+)(\d+\..+)")
_WRAPPERS = frozenset(("model", "language_model", "text_model"))
"""Modules that may enclose the layers. They differ by the class that loads a model, and by transformers' version."""
_TOWER = re.compile(r"vision|visual|audio|multi_?modal")


def is_adapter_source(source: str) -> bool:
    """Whether a folder or a repository of the Hub has an adapter. If that is not known, reading the model says why."""
    with contextlib.suppress(ValueError):
        is_known = HUB_NAME.fullmatch(source) and not is_folder(source) and cached_file(source, "", SINGLE)
        return not is_known and is_model_source(source) and model_file(source, "", ADAPTER_CONFIG) is not None
    return False


class Adapter:
    """The files of a LoRA adapter. All methods raise PretrainedError."""

    def __init__(self, source: str) -> None:
        self._source = source
        config = model_file(source, "", ADAPTER_CONFIG)
        weights = model_file(source, "", WEIGHTS)
        if config is None or weights is None:
            raise PretrainedError(
                f"The adapter {source} has no {WEIGHTS if config else ADAPTER_CONFIG}: save it again with peft."
            )
        self._config = read_json(config, source)
        self._tensors = stored_tensors(weights)
        self.hash = file_hash(weights)
        self._places: dict[str, str] | None = None
        # An export with `model.trained_tokens` has their rows as adapters of the embedding and of the head.
        self._embedding = next((name[:-1] for name in self._tensors if name.endswith(".lora_embedding_A")), "")
        ranked = self._config.get("rank_pattern") if self._embedding else None
        heads = (f"base_model.model.{name}.lora_" for name in (ranked if isinstance(ranked, dict) else ()))
        self._head = next((name for name in heads if f"{name}A.weight" in self._tensors), "")

    @property
    def finds_base(self) -> bool:
        """Whether the model that it belongs to is in its folder, in the folder that it names, or may be on the Hub."""
        name = self._config.get("base_model_name_or_path")
        return self._has_base() or (isinstance(name, str) and bool(is_folder(name) or HUB_NAME.fullmatch(name)))

    def _has_base(self) -> bool:
        return is_folder(self._source) and any(model_file(self._source, "", name) for name in (SINGLE, INDEX))

    def base(self) -> tuple[str, str]:
        """Return the source and the revision of the model that it belongs to: its own folder, if that has one."""
        if self._has_base():
            return self._source, ""
        name = self._config.get("base_model_name_or_path")
        if not self.finds_base:
            raise PretrainedError(
                f"{self._source} is a LoRA adapter, and its base model ({name!s:.200}) is not here. Name that with "
                f"--base, or, to train it, in model.pretrained, with model.adapter={self._source}."
            )
        return str(name), str(self._config.get("revision") or "")

    def settings(self) -> dict[str, Any]:
        """Return the values of `ModelConfig` that the adapter determines."""
        config = self._config
        rank = config.get("r")
        alpha = config.get("lora_alpha", 8)
        if config.get("peft_type") != "LORA" or not (
            isinstance(rank, int) and rank > 0 and isinstance(alpha, int | float)
        ):
            raise self._unusable(f"is of the type {config.get('peft_type')!s:.40} with r={rank!s:.20}")
        patterns = config.get("alpha_pattern") or {}
        refused = [name for name in _UNSUPPORTED if config.get(name)]
        if patterns and not (self._head and patterns == config["rank_pattern"]):  # allowed only for the rows of tokens
            refused.append("alpha_pattern")
        refused += [name for name in config if config[name] and _VARIANT.fullmatch(name) and name not in _NO_VARIANTS]
        if (start := config.get("init_lora_weights")) not in _SAFE_STARTS:
            refused.insert(0, f"init_lora_weights={start!s:.40}, which may have changed the weights of its base model")
        if refused:
            raise self._unusable(f"uses {refused[0]}")
        matrices = [name for name in self._of_layers() if name.endswith(".lora_A.weight")]
        if outside := [name for name in matrices if not _IN_LAYER.fullmatch(name)]:
            raise self._unusable(f"adapts {outside[0].split('.')[-3]:.80}, and only the model's layers can have LoRA")
        if not matrices:
            what = "only the embedding" if self._embedding else "none of the model's layers"
            raise self._unusable(f"adapts {what}, and a run trains LoRA on the layers")
        return {
            "adapter": self._source,
            "adapter_hash": self.hash,
            "lora_rank": rank,
            "lora_alpha": alpha * math.sqrt(rank) if config.get("use_rslora") else float(alpha),
            "lora_targets": sorted({name.split(".")[-3] for name in matrices}),
            "trained_tokens": self._tokens(),
        }

    def check_fits(self, model: ModelConfig) -> None:
        """Check that the model has a place for each of the adapter's tensors."""
        shapes = parameter_shapes(model, whole_stage(model))
        known = {stored_place(model, name, shape).name: shape for name, shape in shapes.items() if is_adapter(name)}
        for name in self._of_layers():
            tensor = self._tensors[name]
            place = _as_exported(model, name)
            if known.pop(place, None) != tensor.shape or tensor.dtype not in PLAIN:
                raise self._unusable(
                    f"has {name:.120} of shape {tensor.shape}, for which LoRA on {model.pretrained} has no place"
                )

    def value(self, model: ModelConfig, name: str, shape: Sequence[int]) -> Floats | None:
        """Return one of our parameters, or None if the adapter does not have it, as for a layer that it leaves out."""
        if name not in TOKEN_ROWS:
            if self._places is None:
                self._places = {_as_exported(model, in_file): in_file for in_file in self._tensors}
            stored = self._places.get(stored_place(model, name, shape).name)
            return None if stored is None else self._read(stored)
        rows = np.zeros(shape, np.float32)
        if tokens := self._tokens():
            changes = (
                self._read(f"{self._embedding}B").T if name == TOKEN_ROWS[0] else self._read(f"{self._head}A.weight")
            )
            rows[[model.trained_tokens.index(token) for token in tokens]] = changes
        return rows

    def _of_layers(self) -> list[str]:
        """Return the names of the tensors that adapt layers.

        Leave out the rows of tokens, and the adapters of a vision or audio tower whose B matrix is still zero.
        """
        rows = (self._embedding, self._head) if self._head else ()
        second = (name for name in self._tensors if name.endswith(".lora_B.weight") and _TOWER.search(name))
        unused = tuple(name.removesuffix("B.weight") for name in second if not self._read(name).any())
        return [name for name in self._tensors if not name.startswith(rows + unused)]

    def _tokens(self) -> list[int]:
        """Return the ids of the tokens with trained rows. The embedding's A matrix selects them with one-hot rows."""
        if not self._head:
            return []
        chosen = self._read(f"{self._embedding}A")
        is_selection = np.isin(chosen, (0, 1)).all() and (chosen.sum(1) == 1).all()
        if not (is_selection and np.array_equal(chosen.T, self._read(f"{self._head}B.weight"))):
            raise self._unusable("adapts the whole embedding")
        return [int(token) for token in chosen.argmax(1)]

    def _read(self, name: str) -> Floats:
        if name not in self._tensors:
            raise self._unusable(f"lacks {name:.120}")
        return np.array(self._tensors[name].floats(range(self._tensors[name].shape[0])))

    def _unusable(self, what: str) -> PretrainedError:
        return PretrainedError(
            f"{self._source} is a LoRA adapter that cannot be continued: it {what}. Merge it into its model with peft, "
            "and name the result."
        )


def _as_exported(model: ModelConfig, name: str) -> str:
    """Return the name that a tensor of the text's layers has in our exports, whichever class has loaded the model."""
    path = (model.generic.layers_path if model.generic else "model.layers").split(".")
    if (parts := _IN_LAYER.fullmatch(name)) is None:
        return name
    *around, listed, _ = parts[1].split(".")
    is_text = listed == path[-1] and _WRAPPERS.union(path).issuperset(around)
    return ".".join(("base_model.model", *path, parts[2])) if is_text else name
