"""On mock GPUs, FP8 products call the GPU's kernel, cast weights once a step, and equal a CPU's emulation."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch

from benchmarks.devices.pretended_gpu import Card
from sharding.config import OptimizerConfig
from sharding.devices import UnusableGpuError, describe_devices
from sharding.engine.device_choice import prepare_device
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.generation.products import Product
from sharding.local_config import LocalConfig
from sharding.plan.partition import whole_stage
from tests.sharding.gpu.processes import on_gpus
from tests.sharding.gpu.training import MODEL

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
ODD = replace(MODEL, hidden_size=48, num_heads=2, num_kv_heads=2, intermediate_size=50, num_layers=2)
IDS = np.random.default_rng(0).integers(0, ODD.vocab_size, (2, 14)).astype(np.int32)
X, LABELS = IDS[:, :-1].copy(), IDS[:, 1:].copy()
LAYERS = 7 * ODD.num_layers


def engine_of(local, **place):
    optimizer = OptimizerConfig(warmup_steps=0, lr=0.01, ema=0.5)
    return StageEngine(EngineSpec(model=ODD, stage=whole_stage(ODD), optimizer=optimizer, local=local, **place))


def losses_as_weights_change(engine):
    """Return a loss after each of the ways in which an engine's weights change."""
    direction = np.random.default_rng(1).standard_normal(engine.gradient_length, np.float32)
    losses = [engine.evaluate(X, LABELS)]
    for step in range(2):
        engine.apply(direction, 1.0, step)
        losses.append(engine.evaluate(X, LABELS))
    with engine.evaluating():
        losses.append(engine.evaluate(X, LABELS))
    with engine.checks.using_weights({name: 2 * values for name, values in engine.checks.copy_weights().items()}):
        losses.append(engine.evaluate(X, LABELS))
    losses.append(engine.evaluate(X, LABELS))
    engine.load_initial_state()
    return [*losses, engine.evaluate(X, LABELS)]


def on_one_gpu(gpu, rank, rendezvous):
    local = LocalConfig(device="cuda", dtype="fp8")
    engine = engine_of(local)
    counts = []
    for index in range(2):
        with gpu.counting() as counted:
            engine.loss((0, index), X, LABELS, 0.5)
            engine.finish_weight_gradients((0, index))
        counts.append(counted)
    gradient = engine.export_gradient()
    kept = losses_as_weights_change(engine)
    uncached = engine_of(replace(local, zero_stage=3), rendezvous=rendezvous)
    return describe_devices([engine.computes_on]), counts, gradient, kept, losses_as_weights_change(uncached)


def test_a_gpu_casts_weights_once_for_each_change_and_never_waits():
    ((described, (first, second), gradient, kept, uncached),) = on_gpus(on_one_gpu)
    assert described == "Pretended GPU, bf16 with FP8 products"
    assert first.calls["_scaled_mm"] == second.calls["_scaled_mm"] == 3 * LAYERS
    assert second.product_flops[torch.float8_e5m2] == 2 * second.product_flops[torch.float8_e4m3fn]
    assert first.calls["amin"] - second.calls["amin"] == LAYERS
    assert not [place for place in second.waits_at if "fp8" in place]
    assert kept == uncached and len(set(kept)) == 5
    emulating = engine_of(LocalConfig(device="cpu", dtype="fp8"))
    emulating.loss((0, 0), X, LABELS, 1.0)
    wanted = emulating.export_gradient()
    assert np.linalg.norm(gradient - wanted) < 0.03 * np.linalg.norm(wanted)


def on_two_gpus(gpu, rank, rendezvous, splits):
    found = []
    for split in splits:
        local = LocalConfig(device="cuda", dtype="fp8", activation_checkpointing=True, **split)
        engine = engine_of(local, rank=rank, rendezvous=rendezvous)
        rows = slice(rank, rank + 1) if local.row_ranks > 1 else slice(None)
        with gpu.counting() as counts:
            engine.loss((0, 0), X[rows], LABELS[rows], 1 / local.row_ranks)
            found.append((engine.export_gradient(), counts.calls["_scaled_mm"]))
    return found


def test_ranks_that_split_a_stage_round_no_worse_than_a_single_one():
    splits = [{"data_parallel": 2, "zero_stage": 3}, {"tensor_parallel": 2, "sequence_parallel": True}]
    gradients = {}
    for dtype in ("fp32", "fp8"):
        engine = engine_of(LocalConfig(device="cpu", dtype=dtype))
        engine.loss((0, 0), X, LABELS, 1.0)
        gradients[dtype] = engine.export_gradient()
    rounding = np.linalg.norm(gradients["fp8"] - gradients["fp32"])
    for parts in zip(*on_gpus(on_two_gpus, splits, ranks=2), strict=True):
        assert np.linalg.norm(np.concatenate([part for part, _ in parts]) - gradients["fp32"]) < 1.25 * rounding
        assert all(products >= 3 * LAYERS for _, products in parts)


def on_an_old_gpu(gpu, rank, rendezvous):
    local = LocalConfig(device="cuda", dtype="fp8")
    with pytest.raises(UnusableGpuError) as refusal:
        engine_of(local)
    return str(refusal.value), describe_devices([prepare_device("cuda", local, "fp32", ODD, Product)])


def test_a_gpu_without_fp8_refuses_to_train_and_generates_in_bf16():
    ((refusal, generating),) = on_gpus(on_an_old_gpu, card=Card("A100", (8, 0)))
    assert refusal.startswith("A100 cannot multiply in FP8") and refusal.endswith("Set local.dtype=auto.")
    assert generating == "A100, bf16"
