"""What a stage takes in memory, over its bytes in the files, for the formats in which models are published."""

from __future__ import annotations

import argparse
from pathlib import Path

import psutil

from benchmarks.families.tiny_models import save_tiny_model
from benchmarks.large.published_models import publish
from benchmarks.large.shapes import shape_of, write_model
from sharding.config import ModelConfig
from sharding.model.stage import build_stage
from sharding.plan.partition import StageSpec
from sharding.pretrained.model_settings import pretrained_settings
from sharding.pretrained.stored import stored_tensors
from sharding.zero.heap import trim_heap

FORMATS = ("fp8", "mxfp4", "int8", "int4", "int4_zero_points")
EXPERTS = {"hidden_size": 1024, "intermediate_size": 1024, "num_local_experts": 16, "num_hidden_layers": 2}


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the ratios for a block of Llama-3.2-1B's shape and for two of a small gpt-oss, and the largest one.

    The control holds the same files widened to bf16.
    """
    llama = write_model(folder / "llama", shape_of("llama-3.2-1b", num_layers=1, vocab_size=256))
    models = {name: publish(llama, folder / name, name) for name in FORMATS}
    experts = save_tiny_model("gpt_oss", folder / "gpt_oss", **EXPERTS)
    models["mxfp4_experts"] = publish(experts, folder / "experts", "mxfp4_experts")
    ratios = {f"resident_bytes_over_file_{name}": _ratio(path, "published") for name, path in models.items()}
    control = {"resident_bytes_over_file_int4_widened": _ratio(models["int4"], "bf16")}
    return {"resident_bytes_over_file": max(ratios.values())} | ratios | control


def _ratio(folder: Path, frozen: str) -> float:
    """Return the growth of the process by a stage without embedding and head, over the bytes of its tensors."""
    settings = pretrained_settings(str(folder), "")
    settings["frozen"] = frozen
    model = ModelConfig(pretrained=str(folder), **settings)
    in_file = sum(
        one.nbytes for name, one in stored_tensors(folder / "model.safetensors").items() if ".layers." in name
    )
    stages = []
    resident = []
    for _ in range(3):  # the first one also imports libraries, and reuses what the writers have freed
        stages.append(build_stage(model, StageSpec(1, 3, 0, model.num_layers, False, False), 0))
        trim_heap(1 << 40)
        resident.append(psutil.Process().memory_info().rss)
    return float(resident[-1] - resident[0]) / 2 / in_file
