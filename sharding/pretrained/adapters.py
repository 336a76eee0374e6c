"""An adapter of peft that a run continues; see `model.adapter`. Does not import torch."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Sequence
from typing import Any

import numpy as np

from sharding.config import ModelConfig
from sharding.plan.partition import whole_stage
from sharding.pretrained.files import INDEX, SINGLE, file_hash
from sharding.pretrained.folders import ADAPTER_CONFIG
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
_CHANGES_BASE = ("pissa", "olora", "loftq", "corda")


def is_adapter_source(source: str) -> bool:
    """Whether a folder or a repository of the Hub has an adapter. If that is not known, reading the model says why."""
    with contextlib.suppress(ValueError):
        is_known = HUB_NAME.fullmatch(source) and not is_folder(source) and cached_file(source, "", SINGLE)
        return not is_known and is_model_source(source) and model_file(source, "", ADAPTER_CONFIG) is not None
    return False


class Adapter:
    """The files of a LoRA adapter. All methods raise PretrainedError."""

    def __init__(self, source: str) -> None:
        self._source, config, weights = source, model_file(source, "", ADAPTER_CONFIG), model_file(source, "", WEIGHTS)
        if config is None or weights is None:
            raise PretrainedError(
                f"The adapter {source} has no {WEIGHTS if config else ADAPTER_CONFIG}: save it again with peft."
            )
        self._config, self._tensors, self.hash = read_json(config, source), stored_tensors(weights), file_hash(weights)
        # An export with `model.trained_tokens` has their rows as adapters of the embedding and of the head.
        self._embedding = next((name[:-1] for name in self._tensors if name.endswith(".lora_embedding_A")), "")
        ranked = self._config.get("rank_pattern") if self._embedding else None
        heads = (f"base_model.model.{name}.lora_" for name in (ranked if isinstance(ranked, dict) else ()))
        self._head = next((name for name in heads if f"{name}A.weight" in self._tensors), "")

    def base(self) -> tuple[str, str]:
        """Return the source and the revision of the model that it belongs to: its own folder, if that has one."""
        if is_folder(self._source) and any(model_file(self._source, "", name) for name in (SINGLE, INDEX)):
            return self._source, ""
        name = self._config.get("base_model_name_or_path")
        if not (name and isinstance(name, str)) or (os.path.isabs(name) and not is_folder(name)):
            raise PretrainedError(
                f"{self._source} is a LoRA adapter, and its base model ({name!s:.200}) is not here. Name that in "
                f"model.pretrained, and set model.adapter={self._source}."
            )
        return name, str(self._config.get("revision") or "")

    def settings(self) -> dict[str, Any]:
        """Return the values of `ModelConfig` that it decides."""
        config = self._config
        rank, alpha = config.get("r"), config.get("lora_alpha", 8)
        if config.get("peft_type") != "LORA" or not (
            isinstance(rank, int) and rank > 0 and isinstance(alpha, int | float)
        ):
            raise self._unusable(f"is of the type {config.get('peft_type')!s:.40} with r={rank!s:.20}")
        patterns = config.get("alpha_pattern") or {}
        odd = [name for name in _UNSUPPORTED if config.get(name)]
        odd += ["alpha_pattern"] * bool(patterns and not (self._head and patterns == config["rank_pattern"]))
        odd += ["init_lora_weights"] * str(config.get("init_lora_weights")).startswith(_CHANGES_BASE)
        if odd:
            raise self._unusable(f"uses {odd[0]}")
        matrices = (
            name for name in self._tensors if name.endswith(".lora_A.weight") and name != f"{self._head}A.weight"
        )
        return {
            "adapter": self._source,
            "adapter_hash": self.hash,
            "lora_rank": rank,
            "lora_alpha": alpha * math.sqrt(rank) if config.get("use_rslora") else float(alpha),
            "lora_targets": sorted({name.split(".")[-3] for name in matrices}),
            "trained_tokens": self._tokens(),
        }

    def check_fits(self, model: ModelConfig) -> None:
        """Check that the model has a place for each of its tensors."""
        shapes = parameter_shapes(model, whole_stage(model))
        known = {stored_place(model, name, one).name: one for name, one in shapes.items() if is_adapter(name)}
        rows = (self._embedding, self._head) if self._head else ()
        for name, tensor in self._tensors.items():
            if not name.startswith(rows) and (known.get(name) != tensor.shape or tensor.dtype not in PLAIN):
                raise self._unusable(
                    f"has {name:.120} of shape {tensor.shape}, for which LoRA on {model.pretrained} has no place"
                )

    def value(self, model: ModelConfig, name: str, shape: Sequence[int]) -> Floats | None:
        """Return one of our parameters, or None if the adapter does not have it, as for a layer that it leaves out."""
        if name not in TOKEN_ROWS:
            stored = stored_place(model, name, shape).name
            return self._read(stored) if stored in self._tensors else None
        rows = np.zeros(shape, np.float32)
        if tokens := self._tokens():
            changes = (
                self._read(f"{self._embedding}B").T if name == TOKEN_ROWS[0] else self._read(f"{self._head}A.weight")
            )
            rows[[model.trained_tokens.index(one) for one in tokens]] = changes
        return rows

    def _tokens(self) -> list[int]:
        if not self._head:
            return []
        chosen = self._read(f"{self._embedding}A")
        is_selection = np.isin(chosen, (0, 1)).all() and (chosen.sum(1) == 1).all()
        if not (is_selection and np.array_equal(chosen.T, self._read(f"{self._head}B.weight"))):
            raise self._unusable("adapts the whole embedding")
        return [int(one) for one in chosen.argmax(1)]

    def _read(self, name: str) -> Floats:
        if name not in self._tensors:
            raise self._unusable(f"lacks {name:.120}")
        return np.array(self._tensors[name].floats(range(self._tensors[name].shape[0])))

    def _unusable(self, what: str) -> PretrainedError:
        return PretrainedError(
            f"{self._source} is a LoRA adapter that cannot be continued: it {what}. Merge it into its model with peft, "
            "and name the result."
        )
