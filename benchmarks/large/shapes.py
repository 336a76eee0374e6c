"""Model folders with the sizes of published models, and with random weights or none."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from orchestrator.artifacts.export.safetensors_files import Floats, Weight, row_ranges, write_shards
from sharding.config import ModelConfig
from sharding.plan.partition import whole_stage
from sharding.pretrained.config_file import config_of
from sharding.pretrained.hub import CONFIG
from sharding.pretrained.names import HEAD
from sharding.pretrained.stage_tensors import stage_shapes

_LLAMA_3 = {"vocab_size": 128_256, "rope_theta": 5e5, "rope_scaling": "llama3", "rope_factor": 8.0}
_QWEN_3 = {"vocab_size": 151_936, "rope_theta": 1e6, "family": "qwen3", "head_dim": 128, "max_positions": 40_960}
SHAPES: dict[str, tuple[tuple[int, int, int, int], dict[str, Any]]] = {
    "llama-3.2-1b": ((16, 2048, 8192, 32), _LLAMA_3 | {"rope_factor": 32.0, "tie_embeddings": True}),
    "llama-3.1-8b": ((32, 4096, 14_336, 32), _LLAMA_3),
    "qwen3-32b": ((64, 5120, 25_600, 64), _QWEN_3),
    "llama-3.3-70b": ((80, 8192, 28_672, 64), _LLAMA_3),
}
"""The layers, hidden size, intermediate size and heads of each model, and its other settings."""
DEVIATION = 0.02


def shape_of(name: str, **changes: Any) -> ModelConfig:
    """Return the settings of one of SHAPES."""
    numbers, others = SHAPES[name]
    sizes = dict(zip(("num_layers", "hidden_size", "intermediate_size", "num_heads"), numbers, strict=True))
    settings: dict[str, Any] = {"num_kv_heads": 8, "max_positions": 131_072} | sizes | others | changes
    return ModelConfig(**settings)


def write_config(folder: Path, model: ModelConfig) -> Path:
    """Make a model's folder without weights, which is enough for a plan, and return it."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / CONFIG).write_text(json.dumps(config_of(model, "bfloat16", {})))
    return folder


def write_model(folder: Path, model: ModelConfig, file_bytes: int = 5_000_000_000) -> Path:
    """Make a model's folder with random weights in bf16, and return it."""
    weights = [
        Weight(name, shape, "bfloat16", partial(_random_pieces, seed, shape))
        for seed, (name, shape) in enumerate(stage_shapes(model, whole_stage(model)).items())
        if name != HEAD or not model.tie_embeddings
    ]
    write_shards(write_config(folder, model), weights, file_bytes, lambda _: None)
    return folder


def _random_pieces(seed: int, shape: tuple[int, ...]) -> Iterator[Floats]:
    """Yield random windows of one normal sample: drawing billions of numbers would take minutes."""
    generator = np.random.default_rng(seed)
    pieces = row_ranges(shape)
    most = len(pieces[0]) * math.prod(shape[1:])
    sample = generator.normal(1.0 if len(shape) == 1 else 0.0, DEVIATION, 2 * most).astype(np.float32)
    for rows in pieces:
        yield sample[generator.integers(most) :][: len(rows) * math.prod(shape[1:])].reshape(len(rows), *shape[1:])
