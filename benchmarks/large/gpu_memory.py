"""The memory estimate beside what a pretended GPU holds, for Llama-3.1-8B at an eighth of its width and length."""

from __future__ import annotations

import argparse
import gc
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from benchmarks.devices.activations import encoded, random_activation
from benchmarks.devices.pretended_gpu import PretendedGpu, pretend
from benchmarks.devices.rank_settings import RankSettings
from benchmarks.large.shapes import shape_of, write_model
from sharding.config import FrozenType, ModelConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.plan.memory import Microbatches, estimate_memory
from sharding.plan.partition import partition

SIZES = {"hidden_size": 512, "intermediate_size": 1792, "vocab_size": 16_032, "num_layers": 9}
RECOMPUTES = LocalConfig(device="cuda", dtype="bf16", activation_checkpointing=True)


@dataclass(frozen=True)
class Case:
    """One of three stages with LoRA, and its work."""

    frozen: FrozenType = "nf4"
    stage: int = 1
    local: LocalConfig = RECOMPUTES
    tokens: int = 256
    in_flight: int = 3
    targets: tuple[str, ...] = ("all-linear",)


CASES = {
    "first": Case(stage=0),
    "middle": Case(),
    "last": Case(stage=2),
    "long": Case(tokens=1024, in_flight=1),
    "int8_in_fp32": Case("int8", local=replace(RECOMPUTES, dtype="fp32")),
    "unquantised": Case("model", stage=0),
    "all_kept": Case(local=replace(RECOMPUTES, activation_checkpointing=False), targets=("q_proj", "v_proj")),
    "offloaded": Case(local=replace(RECOMPUTES, zero_stage=3, offload="cpu")),
}


@dataclass(frozen=True)
class Memory:
    """Bytes on the GPU, without CUDA's own."""

    building: int
    waiting: int
    """So many stay for the microbatches that wait for their gradients."""
    peak: int
    estimate: int
    pinned: int = 0
    """In the machine's memory, for the activations that wait there."""
    pinned_estimate: int = 0


def saved_model(folder: Path, **sizes: int) -> ModelConfig:
    """Write the model, and return its settings with LoRA."""
    model = shape_of("llama-3.1-8b", **SIZES | sizes, num_heads=8, num_kv_heads=2, lora_rank=2)
    return replace(model, pretrained=str(write_model(folder, model)))


def memory_of(gpu: PretendedGpu, model: ModelConfig, case: Case) -> Memory:
    """Build a stage, fill it with microbatches, and take one backward pass and an update."""
    model = replace(model, frozen=case.frozen, lora_targets=list(case.targets))
    stage = partition(model, 3, [model.num_layers // 3] * 3)[case.stage]
    settings = RankSettings(model, batch=1, tokens=case.tokens)
    ids = np.zeros((1, case.tokens), np.int32)
    x = encoded(random_activation(settings), settings)
    gc.collect()
    before = gpu.used_bytes
    with gpu.counting() as counts:
        engine = StageEngine(EngineSpec(model=model, stage=stage, local=case.local))
        building = counts.peak_bytes
        engine.apply(engine.export_gradient(), 1.0, 0)  # the optimizer has its state from now on
        idle = gpu.used_bytes
        pinned = counts.pinned_bytes
        for index in range(0 if stage.head else case.in_flight):
            engine.forward((1, index), ids if stage.embedding else x, keep=True)
        waiting = gpu.used_bytes - idle
        if stage.head:
            engine.loss((1, 0), x, ids, 1.0)
        pinned = counts.pinned_bytes - pinned
        if not stage.head:
            engine.backward((1, 0), x)
    work = Microbatches(1, case.tokens, case.in_flight)
    estimate = estimate_memory(model, stage, engine.spec.optimizer, case.local, work, on_gpu=True)
    on_card = estimate.gpu.total - estimate.gpu.imports
    return Memory(building - before, waiting, counts.peak_bytes - before, on_card, pinned, estimate.machine.activations)


def _ratios(folder: Path) -> dict[str, float]:
    model = saved_model(folder)
    gpu = pretend()
    found = {name: memory_of(gpu, model, case) for name, case in CASES.items()}
    return {f"memory_estimate_ratio_{name}": one.estimate / one.peak for name, one in found.items()}


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the largest relative error of the estimate, and its ratio to the peak in each case."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        ratios = process.submit(_ratios, folder).result()
    return {"memory_estimate_error": max(abs(one - 1) for one in ratios.values()), **ratios}
