"""Tiny models with three layers, in the folder `base`. Equal ones are inspected only once in a process."""

from __future__ import annotations

from pathlib import Path

from benchmarks.families.tiny_models import save_tiny_model
from sharding.config import ModelConfig
from sharding.generic.library import quietly
from sharding.pretrained.model_settings import pretrained_settings

LAYERS = {
    "qwen3_5_moe": {"layer_types": ["linear_attention", "full_attention", "linear_attention"]},
    "gemma4": {"layer_types": ["sliding_attention", "sliding_attention", "full_attention"]},
    "deepseek_v4": {"mlp_layer_types": ["hash_moe", "hash_moe", "moe"], "layer_types": ["sliding_attention"] * 3},
}


def write_model(family, **changes):
    sizes = {"num_hidden_layers": 3, "vocab_size": 512, **LAYERS.get(family, {}), **changes}
    with quietly():
        return save_tiny_model(family, Path("base").absolute(), **sizes)


def model_of(folder, **settings):
    return ModelConfig(pretrained=str(folder), **pretrained_settings(str(folder), "", "transformers"), **settings)
