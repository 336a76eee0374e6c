"""Reads from a config.json in which format a model's weights are quantised, and refuses unsupported formats.

The result becomes part of `ModelConfig`: the format's name, and its bytes per value for the estimates of memory. A
refusal tells the user what to use instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sharding.pretrained.value_types import BLOCK, block_type, stored_bytes

PUBLISHED = "published"
"""The value of `model.frozen` with which matrices stay in the format of their files."""
READ = "FP8, MXFP4, compressed-tensors' int4 and int8, and bitsandbytes' 4 bits"
OTHER_UPLOAD = (
    "name the `base_model` of its model card, or another upload in one of these formats; "
    "model.frozen=int6 or nf4 makes a large one small"
)
WIDENS = {"bitsandbytes' LLM.int8": "load it with transformers, call `dequantize()`, and save the result; or "}


def quantization_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `ModelConfig` values for a config's quantisation. Raises ValueError with advice if unsupported."""
    text = config.get("text_config")
    nested = text.get("quantization_config") if isinstance(text, dict) else None
    if not (section := config.get("quantization_config") or config.get("quantization") or nested):
        return {}
    section = section if isinstance(section, dict) else {}
    is_4bit = section.get("load_in_4bit")
    kind = section.get("bnb_4bit_quant_type", "fp4")
    unnamed = "MLX" if config.get("quantization") else "a method that it does not name"
    method = section.get("quant_method") or ("bitsandbytes" if is_4bit or section.get("load_in_8bit") else unnamed)
    if method == "bitsandbytes":
        if is_4bit and kind in ("nf4", "fp4"):
            return {"published_4bit": kind, "frozen": "nf4"}
        raise _refusal(f"bitsandbytes' {kind if is_4bit else 'LLM.int8'}")
    try:
        if method == "mxfp4":
            return _settings("MXFP4", _held_bytes("MXFP4", 32))
        if method in ("fp8", "fbgemm_fp8", "mxfp8"):
            group = _group(section.get("weight_block_size") or [1, 32 if method == "mxfp8" else BLOCK], "FP8")
            return _settings("FP8", _held_bytes("FP8", group))
        if method == "compressed-tensors":
            return _compressed(section)
    except TypeError, AttributeError, LookupError:
        raise ValueError(f"its quantization_config is not as {method} writes it") from None
    raise _refusal(str(method))


def _compressed(section: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings for a model that compressed-tensors has quantised.

    Of several schemes, the widest one stands for the model, so that no estimate of memory is too low.
    """
    if (section.get("sparsity_config") or {}).get("format", "dense") != "dense":
        raise _refusal("compressed-tensors' sparse formats")
    if section.get("transform_config"):
        raise _refusal("compressed-tensors after rotations")
    schemes = [entry for entry in (section.get("config_groups") or {}).values() if entry.get("weights")]
    if not schemes:  # only its cache is quantised
        return {}
    if section.get("quantization_status", "compressed") != "compressed" and section.get("format", "dense") == "dense":
        raise _refusal("compressed-tensors, but saved uncompressed")
    held = []
    for entry in schemes:
        scheme = entry["weights"]
        is_packed = (entry.get("format") or section.get("format")) not in ("int-quantized", "naive-quantized")
        bits = scheme.get("num_bits", 8)
        is_float = scheme.get("type") == "float"
        group = _group(scheme.get("block_structure") or [1, max(0, scheme.get("group_size") or 0) or BLOCK], "groups")
        if scheme.get("strategy") == "tensor_group":
            raise _refusal("compressed-tensors' NVFP4")
        if bits not in (4, 8) or scheme.get("type", "int") not in ("int", "float"):
            raise _refusal(f"compressed-tensors' {scheme.get('type', 'int')}{bits}")
        if scheme.get("actorder") in (True, "group", "dynamic"):
            raise _refusal("compressed-tensors' actorder=group")
        float_kind = "FP8" if bits == 8 else "MXFP4"
        int_kind = f"INT{bits if is_packed else 8}"
        kind = float_kind if is_float else int_kind
        held.append((_held_bytes(kind, group, has_zeros=not scheme.get("symmetric", True)), kind))
    size, kind = max(held)
    return _settings(kind, size)


def _group(cell: list[int], what: str) -> int:
    """Return how many values of a row share a scale."""
    if any(side < 1 or side & (side - 1) for side in cell):  # each side must be a power of two
        raise _refusal(f"{what} of {' x '.join(map(str, cell))} values")
    return cell[1]


def _held_bytes(kind: str, group: int, *, has_zeros: bool = False) -> float:
    return stored_bytes(block_type(kind, group, has_zeros=has_zeros), BLOCK) / BLOCK


def _settings(kind: str, size: float) -> dict[str, Any]:
    return {"published_format": kind.lower(), "published_bytes": size, "frozen": PUBLISHED}


def _refusal(method: str) -> ValueError:
    name = f"{' '.join(method.split()):.60}"
    advice = WIDENS.get(name, "") + OTHER_UPLOAD
    return ValueError(f"its weights are quantised with {name}, and Tessera reads {READ}. Instead, {advice}")
