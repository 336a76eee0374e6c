"""Writes settings as a config.json: the inverse of `families.py`. Does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Literal

from sharding.architecture import BALANCE_SWITCH, Architecture
from sharding.config import ModelConfig
from sharding.pretrained.families import CLASSES, SIZES


def config_of(model: ModelConfig, dtype: str, original: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of a config.json. It has the keys of transformers 4, which 5 and other programs read, too.

    Args:
        model: the settings, in which `max_positions` must be set.
        dtype: torch's name of the weights' dtype.
        original: config.json of the pretrained model; may be empty. Only it says which of Qwen's layers have a window.
    """
    if model.generic:
        return _described_config(model, model.generic, dtype)
    model = replace(model, family=exported_family(model))
    config: dict[str, Any] = {
        "architectures": [CLASSES[model.family]],
        "model_type": model.family,
        **{theirs: getattr(model, ours) for ours, theirs in SIZES.items()},
        "num_key_value_heads": model.num_kv_heads,
        "head_dim": model.head_size,
        "hidden_act": "silu",
        "rms_norm_eps": model.norm_eps,
        "rope_theta": model.rope_theta,
        "rope_scaling": _rope_scaling(model),
        "tie_word_embeddings": model.tie_embeddings,
        "pad_token_id": model.pad_token_id if 0 <= model.pad_token_id < model.vocab_size else None,
        "torch_dtype": dtype,
        "dtype": dtype,
        "use_cache": True,
    }
    if model.family != "llama":
        config["sliding_window"] = model.sliding_window or None
    if model.family in ("qwen2", "qwen3"):
        config["use_sliding_window"] = bool(model.sliding_window)
        if model.sliding_window:
            config["max_window_layers"] = original.get("max_window_layers", 28 if original else 0)
            config |= {"layer_types": original["layer_types"]} if original.get("layer_types") else {}
    return config


def exported_family(model: ModelConfig) -> Literal["llama", "mistral", "qwen2", "qwen3"]:
    """Return the family under which a model is exported.

    transformers refuses a Llama whose heads do not divide its width. A Mistral without a window computes the same.
    """
    return "mistral" if model.family == "llama" and model.hidden_size % model.num_heads else model.family


def _described_config(model: ModelConfig, architecture: Architecture, dtype: str) -> dict[str, Any]:
    """Return the model's own config.json, with what a training run may have changed."""
    changed: dict[str, Any] = {"tie_word_embeddings": model.tie_embeddings, "dtype": dtype, "torch_dtype": dtype}
    config = architecture.config | changed
    if config.get(BALANCE_SWITCH):  # `generate` would compute the loss, too
        del config[BALANCE_SWITCH]
    of_text = changed | {"vocab_size": model.vocab_size}
    stated_positions = (config.get("text_config") or config).get("max_position_embeddings") or 0
    if 0 < stated_positions < model.max_positions:
        of_text["max_position_embeddings"] = model.max_positions
    return config | ({"text_config": config["text_config"] | of_text} if config.get("text_config") else of_text)


def _rope_scaling(model: ModelConfig) -> dict[str, Any] | None:
    if model.rope_scaling == "none":
        return None
    scaling: dict[str, Any] = {"rope_type": model.rope_scaling, "factor": model.rope_factor}
    if model.rope_scaling != "linear":
        scaling["original_max_position_embeddings"] = model.rope_original_positions
    if model.rope_scaling == "llama3":
        return scaling | {
            "low_freq_factor": model.rope_low_freq_factor,
            "high_freq_factor": model.rope_high_freq_factor,
        }
    return scaling | {"type": model.rope_scaling}  # the name that was usual when these kinds came up
