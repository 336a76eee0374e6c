"""Quantised copies of a model's folder, which the library of each format writes."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import transformers
from compressed_tensors.compressors import BaseCompressor
from compressed_tensors.quantization import QuantizationArgs, QuantizationConfig, QuantizationScheme
from compressed_tensors.quantization.utils import calculate_qparams
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers.integrations.finegrained_fp8 import Fp8Quantize

Tensors = dict[str, Tensor]
Written = tuple[Tensors, dict[str, Any]]
"""The tensors of the files, and the `quantization_config`."""
MXFP4: dict[str, Any] = {
    "num_bits": 4,
    "type": "float",
    "group_size": 32,
    "scale_dtype": torch.uint8,
    "zp_dtype": torch.uint8,
}


def _is_matrix(name: str, value: Tensor) -> bool:
    return value.ndim == 2 and ".layers." in name and "_proj" in name and name.endswith(".weight")


def _fp8(tensors: Tensors, block: tuple[int, int] | None) -> Written:
    config = {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": block}
    writer = Fp8Quantize(SimpleNamespace(quantization_config=transformers.FineGrainedFP8Config(**config)))
    return tensors | writer.convert({name: one for name, one in tensors.items() if _is_matrix(name, one)}), config


def _compressed_matrix(weight: Tensor, scheme: Any, layout: str) -> Tensors:
    """Round to the nearest level, with scales from the extremes of each group."""
    args = scheme.weights
    groups = weight.view(len(weight), -1, args.group_size or weight.shape[1])
    scale, zero = calculate_qparams(groups.amin(-1), groups.amax(-1), args)
    state = {"weight": weight, "weight_scale": scale, "weight_zero_point": zero}
    return dict(BaseCompressor.get_value_from_registry(layout).compress(state, scheme))


def _compressed(tensors: Tensors, layout: str, **weights: Any) -> Written:
    strategy = "group" if "group_size" in weights else "channel"
    scheme = QuantizationScheme(
        targets=["Linear"], weights=QuantizationArgs(strategy=strategy, **weights), format=layout
    )
    written: Tensors = {}
    for name, value in tensors.items():
        parts = _compressed_matrix(value, scheme, layout) if _is_matrix(name, value) else {}
        written |= {name.removesuffix("weight") + part: one for part, one in parts.items()} or {name: value}
    config = QuantizationConfig(
        config_groups={"all": scheme}, format=layout, quantization_status="compressed", ignore=["lm_head", "re:.*gate$"]
    )
    return written, json.loads(config.model_dump_json())


def _gpt_oss(tensors: Tensors) -> Written:
    """transformers writes this format only on a GPU, so compressed-tensors rounds, and they get gpt-oss's names."""
    scheme = QuantizationScheme(targets=["Linear"], weights=QuantizationArgs(strategy="group", **MXFP4))
    written = dict(tensors)
    for name in [one for one in tensors if one.endswith(("experts.gate_up_proj", "experts.down_proj"))]:
        matrices = written.pop(name).mT.contiguous()
        parts = _compressed_matrix(matrices.flatten(0, 1), scheme, "mxfp4-pack-quantized")
        written[f"{name}_blocks"] = parts["weight_packed"].view(*matrices.shape[:2], -1, 16)
        written[f"{name}_scales"] = parts["weight_scale"].view(*matrices.shape[:2], -1)
    return written, {"quant_method": "mxfp4"}


WRITERS: dict[str, Callable[[Tensors], Written]] = {
    "fp8": partial(_fp8, block=(128, 128)),
    "fp8_blocks_of_32": partial(_fp8, block=(32, 32)),
    "fp8_channels": partial(_compressed, layout="float-quantized", num_bits=8, type="float"),
    "mxfp4": partial(_compressed, layout="mxfp4-pack-quantized", **MXFP4),
    "mxfp4_experts": _gpt_oss,
    "int8": partial(_compressed, layout="int-quantized", num_bits=8),
    "int8_packed": partial(_compressed, layout="pack-quantized", num_bits=8, group_size=64, symmetric=False),
    "int4": partial(_compressed, layout="pack-quantized", num_bits=4, group_size=128),
    "int4_in_bytes": partial(_compressed, layout="int-quantized", num_bits=4, group_size=128),
    "int4_zero_points": partial(_compressed, layout="pack-quantized", num_bits=4, group_size=32, symmetric=False),
    "int4_groups_of_16": partial(_compressed, layout="pack-quantized", num_bits=4, group_size=16, symmetric=False),
}


def publish(original: Path, folder: Path, name: str, files: int = 1) -> Path:
    """Write a model with one file of weights in one of the formats of WRITERS, and return its new folder.

    With several `files`, the parts of a matrix are in different ones, as they can be at the end of a shard.
    """
    shutil.copytree(original, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    tensors, quantization = WRITERS[name](load_file(original / "model.safetensors"))
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"quantization_config": quantization}))
    names = [f"model-{one + 1:05d}-of-{files:05d}.safetensors" for one in range(files)]
    places = {one: names[number % files] if files > 1 else "model.safetensors" for number, one in enumerate(tensors)}
    for file in set(places.values()):
        own = {one: value.contiguous() for one, value in tensors.items() if places[one] == file}
        save_file(own, folder / file, {"format": "pt"})
    if files > 1:
        (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": places}))
    return folder


def widened_by_transformers(folder: Path) -> Any:
    """Return the model in fp32, as transformers and the format's library read it."""
    config = transformers.AutoConfig.from_pretrained(folder)
    config.quantization_config["dequantize"] = True
    return transformers.AutoModelForCausalLM.from_pretrained(folder, config=config, dtype=torch.float32).float()
