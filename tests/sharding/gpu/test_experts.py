"""On mock GPUs, trained experts take few operations and no wait, and dissimilar ranks sum their gradients."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from benchmarks.families.equality import LORA, STEPS, config_for
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.plan.partition import whole_stage
from sharding.sections import Sections
from tests.sharding.generic.conftest import in_own_folder  # noqa: F401 (a fixture)
from tests.sharding.generic.models import write_model
from tests.sharding.gpu.processes import on_gpus

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
EXPERTS = 32
LAYERS = 2
RANKS = 2


def engine_of(config, local, **place):
    sections = Sections.taken_from(replace(config, local=local))
    return StageEngine(EngineSpec(**sections, stage=whole_stage(config.model), **place))


def train(engine, rank=0, ranks=1):
    """Each rank has one row of each microbatch, which reaches only some of the experts."""
    for index, microbatch in enumerate(STEPS[0]):
        ids, labels = (one.chunk(ranks)[rank].numpy() for one in microbatch)
        engine.loss((0, index), ids, labels, 1 / ranks)
    return engine.export_gradient()


def on_two_ranks(gpu, rank, rendezvous, cases):
    found = []
    for config, settings, share in cases:
        local = LocalConfig(device="cuda", data_parallel=RANKS, **settings)
        engine = engine_of(config, local, rank=rank, rendezvous=rendezvous, memory_share=share)
        with gpu.counting() as counts:
            found.append((train(engine, rank, RANKS), counts))
    return found


def test_ranks_get_the_gradients_of_a_cpu_from_grouped_products():
    folder = write_model("qwen3_moe", num_experts=EXPERTS, num_local_experts=EXPERTS, num_hidden_layers=LAYERS)
    full, lora = (config_for(folder, "layout.stages=1", *settings) for settings in ((), LORA))
    cases = [
        (full, {"zero_stage": 1, "dtype": "fp32", "activation_checkpointing": False}, 1.0),
        (
            full,
            {"zero_stage": 3, "dtype": "fp32", "activation_checkpointing": True},
            0.0,
        ),  # it has room only for buckets
        (lora, {"zero_stage": 3, "dtype": "fp32"}, 0.0),
    ]
    results = on_gpus(on_two_ranks, cases, ranks=RANKS)
    for (config, _, _), *parts in zip(cases, *results, strict=True):
        wanted = train(engine_of(config, LocalConfig(device="cpu")))
        assert np.concatenate([gradient for gradient, _ in parts]) == pytest.approx(wanted, abs=1e-6, rel=1e-4)
    _, counts = results[0][0]
    assert counts.calls["_grouped_mm"] == len(STEPS[0]) * LAYERS * 9, "three matrices, each with three products"
    assert counts.calls["stack"] <= len(STEPS[0]), "only the balancing loss: the weights are in ZeRO's flat buffer"
    assert not [place for place in counts.waits_at if "expert" in place or "grouped" in place]
