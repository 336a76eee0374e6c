"""What local steps and the codec cost a new model: the measured loss, and the further tokens that make up for it.

An excess is relative: 0.024 means 2.4 % more loss. All figures come from small models (benchmarks/STUDIES.md), and are
interpolated. Those of local steps are also extrapolated (see `extrapolated`); the codec's stays flat above ratio 64.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from orchestrator.config.run_config import RunConfig

MEASURED_INTERVAL = 32
EXCESS: Final[dict[str, dict[int, float]]] = {
    "adamw": {1: 0.0, 2: 0.007, 4: 0.024, 32: 0.265},
    "muon": {1: 0.0, 2: 0.007, 4: 0.024, 16: 0.134, 32: 0.198},
}
"""Inner optimizer -> replicas -> relative loss increase over exact averaging, at `MEASURED_INTERVAL` with averages
quantised to 4 bits. The figures up to 4 replicas are from `scripts/bench averaging`, with AdamW; the others are from
`scripts/bench averaging --replicas`."""
SHORT_INTERVAL = 8
INTERVAL_EXCESS = {SHORT_INTERVAL: 0.061, MEASURED_INTERVAL: 0.165}
"""Interval -> the same with Muon and 32 replicas, on another seed. Only their ratio is used."""
HALF_TOKENS_EXCESS = 0.097
"""The loss of exact averaging with half the steps, above that with all."""
RATIO_EXCESS = {16.0: 0.033, 64.0: 0.036}
"""`codec.ratio` of `transform` -> loss above that without compression (`scripts/bench codecs`)."""

MOST_REPLICAS = max(EXCESS["muon"])
MANY_REPLICAS_SETTINGS: Final[dict[str, str | float]] = {
    "optimizer.name": "muon",
    "optimizer.muon_momentum": 0.8,
    "optimizer.beta2": 0.99,
    "averaging.outer_lr": 1.0,
    "averaging.outer_momentum": 0.4,
}
"""The settings with which the row of Muon was measured."""
SHORT_ROUNDS_MOMENTUM = 0.7
"""The outer momentum below `MEASURED_INTERVAL`, where the study has more rounds to average over."""


def many_replicas_settings(interval: int) -> dict[str, str | float]:
    """Return the settings that the study has found for rounds of this length."""
    return MANY_REPLICAS_SETTINGS | (
        {"averaging.outer_momentum": SHORT_ROUNDS_MOMENTUM} if interval < MEASURED_INTERVAL else {}
    )


def local_steps_excess(optimizer: str, replicas: int, interval: int) -> float:
    """Return the loss above that of exact averaging. It is linear in log(replicas), and a power of the interval."""
    if interval == 1:
        return 0.0
    measured = EXCESS.get(optimizer, EXCESS["adamw"])
    doublings = np.log2(list(measured)).tolist()
    losses = list(measured.values())
    slope = (losses[-1] - losses[-2]) / (doublings[-1] - doublings[-2])
    excess = float(np.interp(math.log2(replicas), doublings, losses))
    excess += slope * max(0.0, math.log2(replicas) - doublings[-1])
    growth = INTERVAL_EXCESS[MEASURED_INTERVAL] / INTERVAL_EXCESS[SHORT_INTERVAL]
    power = math.log(growth, MEASURED_INTERVAL / SHORT_INTERVAL)
    return float(excess * math.pow(interval / MEASURED_INTERVAL, power))


def codec_excess(config: RunConfig, stages: int) -> float:
    """Return the loss that `transform` costs. Below the lowest measured ratio, it falls to none at ratio 1."""
    if config.codec.name != "transform" or stages == 1:
        return 0.0
    return float(np.interp(math.log(config.codec.ratio), np.log([1, *RATIO_EXCESS]), [0, *RATIO_EXCESS.values()]))


def token_factor(config: RunConfig, stages: int, replicas: int) -> float:
    """Return how many times as many tokens a run needs as one with exact averages and no codec, for the same loss.

    It is 1 for a pretrained model, of which too little is measured.
    """
    if config.model.is_pretrained:
        return 1.0
    local = local_steps_excess(config.optimizer.name, replicas, config.averaging.interval)
    return math.pow(2, math.log((1 + local) * (1 + codec_excess(config, stages)), 1 + HALF_TOKENS_EXCESS))


def extrapolated(config: RunConfig, replicas: int) -> list[str]:
    """Return in which respects a run with local steps lies beyond the table."""
    found = [f"more than {MOST_REPLICAS} replicas"] * (replicas > MOST_REPLICAS)
    found += [f"an interval above {MEASURED_INTERVAL}"] * (config.averaging.interval > MEASURED_INTERVAL)
    return found + [f"optimizer.name={config.optimizer.name}"] * (config.optimizer.name not in EXCESS)
