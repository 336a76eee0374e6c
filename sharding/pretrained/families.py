"""Translates a Hugging Face config.json into the settings of the built-in decoder. Does not import torch.

A model that this decoder would compute differently from transformers is refused. The tables below have the model
families, transformers' defaults, and the options that the decoder does not implement.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sharding.block_layers import MODEL_TYPE, parse_block_layers
from sharding.pretrained.formats import quantization_settings
from sharding.pretrained.hub import CONFIG, PretrainedError, model_file, read_json

KNOWN = "Llama 2 and 3, SmolLM2, Mistral, Qwen2.5 and Qwen3"
CLASSES = {
    "llama": "LlamaForCausalLM",
    "mistral": "MistralForCausalLM",
    "qwen2": "Qwen2ForCausalLM",
    "qwen3": "Qwen3ForCausalLM",
}
"""`model_type` -> class of transformers."""
DEFAULTS: dict[str, dict[str, Any]] = {
    "llama": {"max_position_embeddings": 2048},
    "mistral": {"max_position_embeddings": 131_072, "num_key_value_heads": 8, "sliding_window": 4096},
    "qwen2": {"max_position_embeddings": 32_768, "num_key_value_heads": 32, "sliding_window": 4096},
    "qwen3": {"max_position_embeddings": 32_768, "num_key_value_heads": 32, "sliding_window": 4096, "head_dim": 128},
}
"""`model_type` -> the values that transformers uses for keys that a config.json omits."""
SIZES = {
    "vocab_size": "vocab_size",
    "hidden_size": "hidden_size",
    "num_layers": "num_hidden_layers",
    "num_heads": "num_attention_heads",
    "intermediate_size": "intermediate_size",
    "max_positions": "max_position_embeddings",
}
"""Field of `ModelConfig` -> its key in config.json."""
FIXED = {
    "hidden_act": ("silu", "swish"),
    "attention_bias": (False,),
    "mlp_bias": (False,),
    "rope_interleaved": (False,),
    "partial_rotary_factor": (1,),
    "attention_factor": (),
    "mscale": (),
    "beta_fast": (32,),
    "beta_slow": (1,),
    "truncate": (True,),
    "is_causal": (True,),
}
"""Key of config.json or of its RoPE settings -> the only values that the decoder implements. A key may also be missing.
"""


class OtherArchitectureError(ValueError):
    """The built-in decoder cannot compute this model, but transformers' own modules may be able to."""


def model_config(source: str, revision: str) -> dict[str, Any]:
    """Return the content of a model's config.json. Raises PretrainedError."""
    if (path := model_file(source, revision, CONFIG, required=True)) is None:
        if model_file(source, revision, "adapter_config.json"):
            raise PretrainedError(f"{source} is a LoRA adapter: merge it into its model, and name the result.")
        raise PretrainedError(f"{source} has no {CONFIG}, so it is no model in the format of transformers.")
    return read_json(path, source)


def model_settings(source: str, revision: str) -> dict[str, Any]:
    """Return the values of `ModelConfig` for a pretrained model in the built-in decoder. Raises PretrainedError."""
    config = model_config(source, revision)
    try:
        return settings_of(config)
    except ValueError as error:
        raise PretrainedError(f"The model {source} cannot be used: {error}.") from None


def settings_of(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of `ModelConfig` for the content of a config.json. Raises ValueError with the reason."""
    family = config.get("model_type")
    if family == MODEL_TYPE:
        return _block_settings(config)
    if not isinstance(family, str) or family not in CLASSES:
        raise OtherArchitectureError(f"its type is {family!r:.60}, and Tessera's built-in decoder has {KNOWN}")
    config = {**DEFAULTS[family], **config}
    _check_is_plain(config, family)
    sizes: dict[str, Any] = {ours: _whole(config, theirs) for ours, theirs in SIZES.items()}
    head_size = _whole(config, "head_dim", 0)
    pad = config.get("pad_token_id")
    return (
        sizes
        | _rotary_settings(config)
        | quantization_settings(config)
        | ({"attention_dropout": _number(config, "attention_dropout")} if config.get("attention_dropout") else {})
        | {
            "family": family,
            "num_kv_heads": _whole(config, "num_key_value_heads", sizes["num_heads"]),
            # 0 stands for the usual hidden_size / num_heads.
            "head_dim": 0 if head_size * sizes["num_heads"] == sizes["hidden_size"] else head_size,
            "norm_eps": _number(config, "rms_norm_eps", 1e-6),
            "tie_embeddings": bool(config.get("tie_word_embeddings")),
            "sliding_window": _sliding_window(config, family),
            # A negative id counts from the end of the vocabulary. Our -1 means that there is none.
            "pad_token_id": pad % sizes["vocab_size"] if isinstance(pad, int) and pad < sizes["vocab_size"] else -1,
        }
    )


def _block_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of an exported custom block. Its files are never run: the block is looked up by its name."""
    match config:
        case {
            "block_model": {"block": str(block), "block_options": dict(options), "family": str(family)},
            "block_layers": str(layers),
        } if block and family in CLASSES:
            parse_block_layers(layers)
            plain = settings_of({**config, "model_type": family, "architectures": None})
            return plain | {"block": block, "block_options": options, "block_layers": layers}
    raise ValueError(f"its {CONFIG} does not describe its custom block")


def _check_is_plain(config: Mapping[str, Any], family: str) -> None:
    """Raise ValueError unless the model is its family's causal language model, with only the options in `FIXED`."""
    if (classes := config.get("architectures") or [CLASSES[family]]) != [CLASSES[family]]:
        raise ValueError(f"it is a {classes!s:.80}, and no {CLASSES[family]}")
    for name, value in {**config, **_rotary(config)}.items():
        if name in FIXED and value is not None and value not in FIXED[name]:
            raise OtherArchitectureError(f"its {name} is {value!r:.60}, which Tessera does not compute")


def _rotary(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of the rotary positions: transformers 5 writes them in one place, 4 in two."""
    scaling = config.get("rope_scaling") or config.get("rope_parameters") or {}
    if not isinstance(scaling, dict):
        raise ValueError("its rope_scaling is no mapping")
    return {"rope_theta": config.get("rope_theta"), **scaling}


def _rotary_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    rotary = _rotary(config)
    kind = rotary.get("rope_type") or rotary.get("type") or "default"
    if kind not in ("default", "linear", "llama3", "yarn"):
        raise OtherArchitectureError(f"its rope scaling is {kind!r:.60}, and Tessera has linear, llama3 and yarn")
    settings: dict[str, Any] = {"rope_theta": _number(rotary, "rope_theta", 10_000.0)}
    if kind != "default":
        settings |= {"rope_scaling": kind, "rope_factor": _number(rotary, "factor")}
    if kind in ("llama3", "yarn"):
        longest = _whole(config, "max_position_embeddings")
        settings["rope_original_positions"] = _whole(rotary, "original_max_position_embeddings", longest)
    if kind == "llama3":
        settings |= {f"rope_{name}": _number(rotary, name) for name in ("low_freq_factor", "high_freq_factor")}
    return settings


def _sliding_window(config: Mapping[str, Any], family: str) -> int:
    """Return the window of those layers that have one; 0 if none has."""
    if family == "llama":
        return 0
    if family != "mistral":
        # Qwen lists each layer's type, or else has a window in the layers from `max_window_layers` on.
        has_window_layers = _whole(config, "num_hidden_layers") > (config.get("max_window_layers", 28) or 0)
        slides = "sliding_attention" in config["layer_types"] if config.get("layer_types") else has_window_layers
        if not (config.get("use_sliding_window") and slides):
            return 0
    return _whole(config, "sliding_window", 0)


def _number(config: Mapping[str, Any], name: str, default: float | None = None) -> float:
    """Return the positive number under `name`, or `default` if it is missing. Raises ValueError."""
    value = config.get(name)
    if value is None and default is not None:
        return default
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value < 1e15:
        raise ValueError(f"its {CONFIG} has no number above 0 for {name}")
    return float(value)


def _whole(config: Mapping[str, Any], name: str, default: int | None = None) -> int:
    """Return the positive integer under `name`, or `default` if it is missing. Raises ValueError."""
    if (value := _number(config, name, default)) != int(value):
        raise ValueError(f"its {CONFIG} has no whole number for {name}")
    return int(value)
