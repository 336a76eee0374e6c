"""What two blocks of Llama-3.2-1B's shape take in NF4, by their tensors and by the growth of the process."""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from unittest import mock

import psutil

from benchmarks.large.shapes import shape_of, write_model
from sharding.model.loading import frozen_layers
from sharding.model.stage import build_stage
from sharding.plan.partition import StageSpec, stage_parameters
from sharding.zero.heap import trim_heap


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the bytes for each parameter, without adapters."""
    model = shape_of("llama-3.2-1b", num_layers=2, vocab_size=256)
    blocks = StageSpec(1, 3, 0, 2, False, False)
    model = replace(model, pretrained=str(write_model(folder / "model", model)), frozen="nf4")
    count = stage_parameters(model, blocks)
    stages = []
    resident = []
    with mock.patch("huggingface_hub.constants.HF_ASSETS_CACHE", str(folder)):
        for _ in range(2):  # the first one also imports libraries
            stages.append(build_stage(model, blocks, 0))
            trim_heap(count)
            resident.append(psutil.Process().memory_info().rss)
    matrices = sum(one.frozen.nbytes for one in frozen_layers(stages[0]).values() if one.frozen)
    return {
        "frozen_bytes_per_parameter": (matrices + sum(one.nbytes for one in stages[0].parameters())) / count,
        "frozen_resident_bytes_per_parameter": (resident[1] - resident[0]) / count,
    }
