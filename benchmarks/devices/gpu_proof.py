"""What only a real card can show: that its updates have the bits of a CPU's, and that two cards train together."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from benchmarks.devices.equal_bits import unequal_share
from benchmarks.devices.rank_process import Ranks
from benchmarks.devices.rank_settings import RankSettings
from sharding.config import AveragingConfig, ModelConfig, OptimizerConfig
from sharding.local_config import DeviceKind, LocalConfig

if TYPE_CHECKING:
    from sharding.engine.engine import StageEngine

MODEL = ModelConfig(vocab_size=251, hidden_size=256, num_layers=1, intermediate_size=500)
"""Some sizes are not whole tiles of any kernel."""
UPDATES = {
    "adamw": OptimizerConfig(warmup_steps=0),
    "sgd": OptimizerConfig(name="sgd", momentum=0.9, warmup_steps=0),
    "muon": OptimizerConfig(name="muon", warmup_steps=0),
    "outer_step": OptimizerConfig(warmup_steps=0),
}
STEPS = 3
MAX_LOSS_DIFFERENCE = 0.05
"""Nats, between bf16 and fp32."""


def figures(device: DeviceKind, cards: int, *, pretended: bool) -> Iterator[tuple[str, float]]:
    """Compare layouts on the device with one CPU, and say what follows."""
    one = LocalConfig(device=device, dtype="auto")
    layouts = {"": one}
    if cards > 1:
        layouts["_two_data_ranks"] = replace(one, data_parallel=2, zero_stage=3)
        layouts["_two_tensor_ranks"] = replace(one, tensor_parallel=2)
    settings = RankSettings(MODEL, batch=2, tokens=32)
    wrong = []
    with Ranks("proof", settings) as cpu:
        (expected,) = cpu.round()
        for suffix, local in layouts.items():
            with Ranks("proof", replace(settings, local=local, pretended=pretended)) as ranks:
                found = ranks.round()[0]
                shares = {name: unequal_share([expected[name], found[name]]) for name in UPDATES}
            difference = float(np.abs(np.subtract(found["losses"], expected["losses"])).max())
            wrong += [f"{name}{suffix}" for name, share in shares.items() if share]
            wrong += [] if difference < MAX_LOSS_DIFFERENCE else [f"loss{suffix}"]
            yield from ((f"unequal_share_{name}{suffix}", share) for name, share in shares.items())
            yield f"loss_difference{suffix}", difference
    verdict = f"DIFFERS from the CPU in {', '.join(wrong)}" if wrong else "has the CPU's bits in all updates"
    two = "two ranks were started" if cards > 1 else "two ranks need a second card"
    sys.stderr.write(f"{found['device']} {verdict}; {two}.\n")
    sys.stderr.write("`tessera doctor --device` checks two stages, LoRA, a check of work and serving.\n")


def results(settings: RankSettings, rank: int) -> dict[str, Any]:
    """Return the losses of a short training, and a file with the weights after each kind of update. In a rank."""
    import torch

    from sharding.devices import describe_devices

    found: dict[str, Any] = {}
    for name in UPDATES:
        file = Path(settings.rendezvous).with_name(f"{name}-{rank}.npy")
        np.save(file, _updated(settings, rank, name))
        found[name] = str(file)
    engine = _engine(settings, rank, UPDATES["adamw"], AveragingConfig())
    losses = []
    ids = np.random.default_rng(0).integers(0, MODEL.vocab_size, (settings.batch, settings.tokens), dtype=np.int32)
    for step in range(STEPS):  # all ranks have the same samples
        losses.append(engine.loss((step, 0), ids, ids, 1 / settings.local.data_parallel).loss)
        engine.apply(engine.export_gradient(), 1.0, step)
    return found | {"losses": losses, "device": f"{describe_devices([engine.computes_on])} (torch {torch.__version__})"}


def _updated(settings: RankSettings, rank: int, name: str) -> np.ndarray[Any, Any]:
    """Return the weights after random averages. Gradients of passes may differ between devices; updates may not."""
    is_outer = name == "outer_step"
    engine = _engine(settings, rank, UPDATES[name], AveragingConfig(interval=2 if is_outer else 1))
    rng = np.random.default_rng(5)
    own = len(engine.export_gradient())
    count = engine.parameters_count
    for step in range(STEPS):
        average = (rng.normal(size=count) * 10.0 ** rng.integers(-8, 0, count)).astype(np.float32)
        part = average[-own:] if rank else average[:own]
        if is_outer:
            engine.apply_round(part, 2 * step, 2)
        else:
            engine.apply(part, 0.7, step)
    return np.concatenate([values.numpy().flatten() for _, values in engine.full_parameters()])


def _engine(settings: RankSettings, rank: int, optimizer: OptimizerConfig, averaging: AveragingConfig) -> StageEngine:
    from benchmarks.devices.tasks import build_engine

    return build_engine(settings, rank, optimizer=optimizer, averaging=averaging)
