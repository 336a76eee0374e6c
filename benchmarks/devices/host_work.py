"""How much the host of a GPU has to do for stages of transformers' modules: for many requests, and for many experts."""

from __future__ import annotations

import math
import multiprocessing
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path
from statistics import median
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.devices.pretended_gpu import Counts, PretendedGpu, pretend
from benchmarks.families.tiny_models import save_tiny_model
from sharding.config import FrozenType, ModelConfig
from sharding.engine.spec import EngineSpec
from sharding.generation.batch import Batch, NewSequence
from sharding.generation.engine import ServingEngine
from sharding.generic import experts
from sharding.generic.library import quietly
from sharding.local_config import LocalConfig
from sharding.model.loading import frozen_layers
from sharding.model.stage import build_stage
from sharding.parallel.frozen import ALWAYS_FUSED_ROWS
from sharding.plan.partition import partition, whole_stage
from sharding.pretrained.model_settings import pretrained_settings

EXPERTS = {"num_experts": 128, "num_local_experts": 128, "num_experts_per_tok": 8, "num_hidden_layers": 2}
WIDE_EXPERTS = {"hidden_size": 512, "moe_intermediate_size": 192, "num_hidden_layers": 2}
WIDE_EXPERTS |= {"num_experts": 8, "num_local_experts": 8}
EXPERTS_IN_A_GROUP = 21
"""So many of the 768 x 2,048 matrices of Qwen3-30B-A3B fit into a tile."""
TOKENS = 64
PAIRS = 9


def tiny_model(family: str, folder: Path, frozen: FrozenType = "model", **sizes: int) -> ModelConfig:
    """Write a tiny random model, and return its settings with LoRA."""
    with quietly():
        source = str(save_tiny_model(family, folder, **sizes))
    model = ModelConfig(pretrained=source, lora_rank=2, **pretrained_settings(source, "", "transformers"))
    return replace(model, frozen=frozen)


def decoding_counts(gpu: PretendedGpu, model: ModelConfig, requests: Sequence[int]) -> list[Counts]:
    """Count one token's pass for each of these numbers of requests, whose prompts have different lengths."""
    engine = ServingEngine(EngineSpec(model=model, stage=whole_stage(model), local=LocalConfig(device="cuda")), {})
    prompts = tuple((slot, 5 + slot) for slot in range(max(requests)))
    opened = tuple(NewSequence(slot, tokens, tokens + 9) for slot, tokens in prompts)
    engine.generate(Batch(opened=opened, pieces=prompts, ids=np.ones(sum(one for _, one in prompts), np.int32)))
    found = []
    for count in (max(requests), *requests):  # the first pass makes room in the cache
        with gpu.counting() as counts:
            engine.generate(Batch(pieces=tuple((slot, 1) for slot in range(count)), ids=np.ones(count, np.int32)))
        found.append(counts)
    return found[1:]


def _operations_ratio(model: ModelConfig) -> float:
    one, eight = decoding_counts(pretend(), model, (1, 8))
    return eight.operations / one.operations


def generic_ops_8_requests_ratio() -> float:
    """Operations on a pretended GPU for a token of eight requests over those of one, with six layers of Gemma 3."""
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as apart:
        return apart.submit(_operations_ratio, tiny_model("gemma3", Path(folder))).result()


def expert_bytes(gpu: PretendedGpu, model: ModelConfig) -> tuple[float, float]:
    """Return the bytes that a layer's experts move for each weight that one token uses: alone, and in groups."""
    stage = build_stage(model, partition(model, 2)[0], 0, "cuda")
    module = next(one for one in stage.modules() if experts.is_fused(one))
    chosen_NK = torch.arange(4)[None].to("cuda")
    given = torch.ones(1, model.hidden_size).to("cuda", torch.bfloat16), chosen_NK, torch.ones(1, 4).to("cuda")
    weights = 4 * 3 * math.prod(frozen_layers(module)["down_proj_0.0.weight"].weight_slice.shape)
    found = []
    for rows in (ALWAYS_FUSED_ROWS, 0):
        with patch.object(experts, "ALWAYS_FUSED_ROWS", rows), torch.no_grad(), gpu.counting() as counts:
            module(*given)
        found.append(counts.moved_bytes / weights)
    return found[0], found[1]


def _expert_bytes(model: ModelConfig) -> tuple[float, float]:
    return expert_bytes(pretend(), model)


def expert_bytes_per_weight() -> float:
    """Bytes that a pretended GPU moves for each weight of the experts that one decoded token uses, in nf4."""
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as apart:
        return apart.submit(_expert_bytes, tiny_model("qwen3_moe", Path(folder), "nf4", **WIDE_EXPERTS)).result()[0]


def expert_host_ms_ratio() -> float:
    """Processor time of a layer with 128 experts in nf4, computed in groups over one by one.

    The layer has three passes, as with activation checkpointing. It is so narrow that nearly all of that time is spent
    on starting operations, which is what a GPU leaves to its host.
    """
    with tempfile.TemporaryDirectory() as folder:
        model = tiny_model("qwen3_moe", Path(folder), "nf4", **EXPERTS)
        stage = build_stage(model, partition(model, 2)[0], 0)
    stage.activation_checkpointing = True
    ids_BT = torch.randint(model.vocab_size, (1, TOKENS), generator=torch.Generator().manual_seed(0))

    def seconds(*, in_groups: bool) -> float:
        with patch.object(experts, "works_in_groups", lambda x: in_groups):
            began = time.process_time()
            stage(ids_BT).sum().backward()
            return time.process_time() - began

    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        with patch.object(experts, "experts_in_a_group", lambda values: EXPERTS_IN_A_GROUP):
            return median(seconds(in_groups=True) / seconds(in_groups=False) for _ in range(PAIRS))
    finally:
        torch.set_num_threads(threads)
