"""A pretrained model for worlds with LoRA. The NumPy model does not compute with it, but its hash covers it."""

from __future__ import annotations

import hashlib
import math
from dataclasses import replace
from pathlib import Path

import numpy as np

from sharding.config import ModelConfig
from sharding.plan.partition import StageSpec, whole_stage
from sharding.pretrained.files import SINGLE, WeightFiles
from sharding.pretrained.stage_tensors import StageBytes, file_header, stage_shapes


def write_frozen(model: ModelConfig, folder: Path) -> ModelConfig:
    """Write weights into a folder, and return the settings of a member that knows only their hash."""
    shapes = stage_shapes(model, whole_stage(model))
    values = np.arange(sum(map(math.prod, shapes.values())), dtype=np.float32)
    (folder / SINGLE).write_bytes(file_header(shapes, ["F32"] * len(shapes)) + values.tobytes())
    return replace(
        model, pretrained_hash=WeightFiles.of(str(folder), "").pin(), lora_rank=2, lora_targets=["all-linear"]
    )


def frozen_digest(model: ModelConfig, stage: StageSpec) -> bytes:
    """Return a digest of the frozen weights that a stage is built from. It is empty if there are none."""
    if not (model.lora_rank and model.pretrained and (path := Path(model.pretrained, SINGLE)).exists()):
        return b""
    stored = StageBytes(model, stage, [path])
    stored.read_into(0, content := memoryview(bytearray(stored.nbytes)))
    return hashlib.blake2b(content).digest()
