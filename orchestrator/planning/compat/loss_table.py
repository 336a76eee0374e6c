"""The tables of 0.8.0, for programs of that release. Plans use `orchestrator.planning.worth`.

An excess is relative: 0.024 means 2.4 % more loss. Such figures hide what a thin model lacks, so do not plan by them.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Mapping
from typing import Final

import numpy as np

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.traffic_settings import MANY_REPLICAS_SETTINGS as MANY_REPLICAS_SETTINGS
from orchestrator.planning.traffic_settings import SHORT_ROUNDS_MOMENTUM as SHORT_ROUNDS_MOMENTUM
from orchestrator.planning.traffic_settings import many_replicas_settings as many_replicas_settings
from sharding.codecs.formats import FULL_WIDTH_RATIO, codec_method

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
FLOWING_EXCESS: Final[dict[int, dict[int, float]]] = {
    8: {32: 0.089},
    16: {4: 0.031, 16: 0.075, 32: 0.123},
    32: {4: 0.043, 16: 0.134, 32: 0.199},
}
"""Interval -> replicas -> the same in flowing rounds with the settings of `open_8b.yaml`; the last row is of rounds
that do not flow. One with a single entry takes its shape from the fullest row. Plans try no shorter interval."""
TWO_BIT_EXCESS = 0.0
"""The loss with averages of 2 bits, above that with 4. The study finds none."""
HALF_TOKENS_EXCESS = 0.097
"""In the study of replicas: the loss of exact averaging with half the steps, above that with all."""

RATIO_EXCESS = {16.0: 0.033, 64.0: 0.036}
"""`codec.ratio` of `transform`, ascending -> loss above that without compression (`scripts/bench codecs`). That study
has no training with half the steps, so `HALF_TOKENS_EXCESS` stands in."""
OPEN_RATIO_EXCESS = {8.0: 0.024, 128.0: 0.068}
"""The same in eight stages with the recipe of open runs, at the largest width of `scripts/bench quality --open`. Its
training at ratio 64 has stopped learning, which no number of further tokens makes up for."""
SUBSPACE_RATIO_EXCESS = {8.0: 0.016, 128.0: 0.020}
"""The same with the `model.subspace` that fits each ratio."""
OPEN_HALF_TOKENS_EXCESS = 0.069
"""In that study: the loss without compression with half the steps, above that with all."""
LEAST_DOUBLING_EXCESS = 0.005
"""Beyond the table, each doubling of the ratio adds as much as the last one in it, and at least this much."""

MOST_REPLICAS = max(EXCESS["muon"])


def local_steps_excess(optimizer: str, replicas: int, interval: int) -> float:
    """Return the loss above that of exact averaging. It is linear in log(replicas), and a power of the interval."""
    if interval == 1:
        return 0.0
    excess = _by_replicas(EXCESS.get(optimizer, EXCESS["adamw"]), replicas)
    growth = INTERVAL_EXCESS[MEASURED_INTERVAL] / INTERVAL_EXCESS[SHORT_INTERVAL]
    power = math.log(growth, MEASURED_INTERVAL / SHORT_INTERVAL)
    return float(excess * math.pow(interval / MEASURED_INTERVAL, power))


def flowing_excess(replicas: int, interval: int) -> float:
    """Return the same in flowing rounds with Muon. Between two rows of the table, it is a power of the interval."""
    if interval == 1 or replicas == 1:
        return 0.0
    intervals = sorted(FLOWING_EXCESS)
    at = min(max(1, bisect_left(intervals, interval)), len(intervals) - 1)
    shorter, longer = intervals[at - 1 : at + 1]
    below = _flowing_row(shorter, replicas)
    above = _flowing_row(longer, replicas)
    return below * math.pow(above / below, math.log(interval / shorter, longer / shorter))


def _flowing_row(interval: int, replicas: int) -> float:
    row = FLOWING_EXCESS[interval]
    if len(row) > 1:
        return _by_replicas({1: 0.0, **row}, replicas)
    longest = max(FLOWING_EXCESS.values(), key=len)
    fullest = {1: 0.0, **longest}
    ((measured, excess),) = row.items()
    return excess * _by_replicas(fullest, replicas) / _by_replicas(fullest, measured)


def _by_replicas(measured: Mapping[int, float], replicas: int) -> float:
    """Return the value of a row, which is linear in log(replicas), also beyond its end."""
    doublings = np.log2(list(measured)).tolist()
    losses = list(measured.values())
    slope = (losses[-1] - losses[-2]) / (doublings[-1] - doublings[-2])
    excess = float(np.interp(math.log2(replicas), doublings, losses))
    return float(excess + slope * max(0.0, math.log2(replicas) - doublings[-1]))


def _has_flowing_table(config: RunConfig) -> bool:
    return config.averaging.flowing and bool(config.layout.reserved_stages) and config.optimizer.name == "muon"


def averaging_excess(config: RunConfig, replicas: int) -> float:
    """Return the loss that a config's way of averaging costs this many replicas."""
    averaging = config.averaging
    if _has_flowing_table(config):
        excess = flowing_excess(replicas, averaging.interval)
    else:
        excess = local_steps_excess(config.optimizer.name, replicas, averaging.interval)
    if averaging.bits == 2 and replicas > 1:
        excess = (1 + excess) * (1 + max(0.0, TWO_BIT_EXCESS)) - 1
    return excess


def ratio_table(config: RunConfig) -> Mapping[float, float]:
    """Return the measured costs of `transform` from the study that is most like a config's run."""
    if config.model.subspace:
        return SUBSPACE_RATIO_EXCESS
    return OPEN_RATIO_EXCESS if _has_flowing_table(config) else RATIO_EXCESS


def ratio_excess(ratio: float, table: Mapping[float, float]) -> float:
    """Return the loss that `transform` costs at a ratio. Below the lowest measured one, it falls to none at ratio 1."""
    doublings = np.log2([1, *table])
    losses = np.maximum.accumulate([0, *table.values()])  # by chance, a stronger codec can measure better
    slope = max(LEAST_DOUBLING_EXCESS, (losses[-1] - losses[-2]) / (doublings[-1] - doublings[-2]))
    beyond = max(0.0, math.log2(ratio) - doublings[-1])
    return float(np.interp(math.log2(ratio), doublings, losses) + slope * beyond)


def codec_excess(config: RunConfig, stages: int) -> float:
    """Return the loss that a config's codec costs. A subspace costs its part with any codec."""
    model = config.model
    ratio = config.codec.ratio if codec_method(config.codec.name).has_ratio and stages > 1 else 1.0
    if model.subspace:
        ratio = max(ratio, FULL_WIDTH_RATIO * model.hidden_size / model.subspace)
    return ratio_excess(ratio, ratio_table(config))


def tokens_for(excess: float, half_tokens_excess: float) -> float:
    """Return how many times as many tokens make up for an excess, where half the tokens would cost the second one."""
    return math.pow(2, math.log(1 + excess, 1 + half_tokens_excess))


def averaging_factor(config: RunConfig, replicas: int) -> float:
    """Return the part of `token_factor` that makes up for the way of averaging."""
    return tokens_for(averaging_excess(config, replicas), HALF_TOKENS_EXCESS)


def codec_factor(config: RunConfig, stages: int) -> float:
    """Return the part of `token_factor` that makes up for the codec."""
    half_tokens_excess = HALF_TOKENS_EXCESS if ratio_table(config) is RATIO_EXCESS else OPEN_HALF_TOKENS_EXCESS
    return tokens_for(codec_excess(config, stages), half_tokens_excess)


def token_factor(config: RunConfig, stages: int, replicas: int) -> float:
    """Return how many times as many tokens a run needs as one with exact averages and no codec, for the same loss.

    It is 1 for a pretrained model, of which too little is measured.
    """
    if config.model.is_pretrained:
        return 1.0
    return averaging_factor(config, replicas) * codec_factor(config, stages)


def extrapolated(config: RunConfig, replicas: int) -> list[str]:
    """Return in which respects a run with local steps lies beyond the table."""
    most = MOST_REPLICAS
    longest = MEASURED_INTERVAL
    shortest = 1
    if _has_flowing_table(config):
        most = max(max(row) for row in FLOWING_EXCESS.values())
        longest = max(FLOWING_EXCESS)
        shortest = min(FLOWING_EXCESS)
    found = [f"more than {most} replicas"] * (replicas > most)
    found += [f"an interval above {longest}"] * (config.averaging.interval > longest)
    found += [f"an interval below {shortest}"] * (config.averaging.interval < shortest)
    return found + [f"optimizer.name={config.optimizer.name}"] * (config.optimizer.name not in EXCESS)
