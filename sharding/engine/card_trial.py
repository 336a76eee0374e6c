"""Tests whether a GPU computes an average with the same bits as a CPU.

Replicas prove their state by its hash, so their results must not depend on the device. Once in a process, each of the
`TRIALS` runs on both devices with the same random input. If one differs or fails, the CPU does this work instead.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache

import numpy as np
import torch
from torch import Tensor

from sharding.accelerators import accelerator
from sharding.codecs.coefficients.table_size import ROW as BLOCK
from sharding.engine.exported_part import Quantizer, round_groups
from sharding.extensions import Hook
from sharding.optimizers.outer import outer_step

log = logging.getLogger("tessera.shards")
BLOCKS = 48


@cache
def averaging_device(device: str) -> str:
    """Return the device on which a shard rounds its part of an average, takes the outer step and trains its codecs."""
    if device == "cpu" or not accelerator(device).updates_exactly:
        return "cpu"
    trials = dict(TRIALS)
    for extension_trials in _EXTENSION_TRIALS.all():
        trials |= extension_trials
    for name, trial in trials.items():
        if problem := _problem(trial, device):
            log.warning("The processor computes this GPU's averages, more slowly: %s %s.", name, problem)
            return "cpu"
    return device


def _problem(trial: Callable[[str], list[Tensor]], device: str) -> str:
    """Run a trial on the GPU and the CPU. Return what went wrong, or an empty text if the bits are equal."""
    try:
        on_gpu = [result.cpu().numpy().tobytes() for result in trial(device)]
    except torch.OutOfMemoryError:
        raise
    except RuntimeError as error:
        return f"fails on the GPU ({str(error).strip().splitlines()[0]})"
    return "" if on_gpu == [result.numpy().tobytes() for result in trial("cpu")] else "has other bits on the GPU"


def _blocks(seed: int, device: str) -> Tensor:
    """Return random blocks of all sizes, down to subnormal numbers."""
    values = np.random.default_rng(seed).standard_normal((BLOCKS, BLOCK)) * np.logspace(-43, 4, BLOCKS)[:, None]
    return torch.from_numpy(values.astype(np.float32)).to(device)


def _outer_step(device: str) -> list[Tensor]:
    weights, velocity, own = (_blocks(seed, device) for seed in range(3))
    outer_step(weights, velocity, (weights - own).mul_(0.3), 0.7, 0.9)
    return [weights, velocity]


def _rounding(device: str) -> list[Tensor]:
    codes = np.arange(256) // 16
    quantizer = Quantizer(4, 32, codes.astype(np.uint8), (codes - 7.5).astype(np.float32))
    signs = np.random.default_rng(0).integers(256, size=(1, BLOCKS * BLOCK // 8), dtype=np.uint8)
    return list(round_groups(_blocks(0, device).unsqueeze(0), torch.from_numpy(signs).to(device), quantizer))


TRIALS = {"the outer step": _outer_step, "the rounding": _rounding}
_EXTENSION_TRIALS: Hook[dict[str, Callable[[str], list[Tensor]]]] = Hook("sharding", "codec_hooks", "TRIALS")
