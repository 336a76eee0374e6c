"""The learning rate as a pure function of the step, so that every participant computes the same. No torch."""

from __future__ import annotations

import math

from sharding.config import OptimizerConfig
from sharding.parts import BUILT_IN
from sharding.plan.schedule_table import parse_schedule_table

SCHEDULES = BUILT_IN["schedule"]


def learning_rate(config: OptimizerConfig, step: int, total_steps: int) -> float:
    """Return the learning rate of update `step` (0-based) of `total_steps`.

    The rate rises linearly over warmup_steps updates, from lr / warmup_steps. Then it is constant, or falls along half
    a cosine to min_lr_ratio * lr at the last step (Loshchilov & Hutter, arXiv 1608.03983), and stays there. `wsd` is
    constant until decay_start, and then falls linearly to the same (Hägele et al., arXiv 2405.18392). `linear` is
    the schedule of transformers' Trainer, and a custom one follows its table. All of that begins at update
    schedule_start. Raises ValueError for an unknown schedule.
    """
    if config.schedule not in SCHEDULES and not config.schedule_table:
        raise ValueError(f"optimizer.schedule = {config.schedule!r} is unknown; use one of {', '.join(SCHEDULES)}.")
    step = max(0, step - config.schedule_start)
    total_steps -= config.schedule_start
    if config.schedule not in SCHEDULES:
        return config.lr * parse_schedule_table(config.schedule_table).factor(step)
    if config.schedule == "linear":
        return config.lr * _linear(config, step, total_steps)
    if step < config.warmup_steps:
        return config.lr * (step + 1) / config.warmup_steps
    if config.schedule == "constant":
        return config.lr
    if config.schedule == "wsd":
        stable = total_steps * 9 // 10 if config.decay_start is None else config.decay_start - config.schedule_start
        decayed = min(1.0, max(0, step + 1 - stable) / max(1, total_steps - stable))
        return config.lr * (1 - (1 - config.min_lr_ratio) * decayed)
    span = total_steps - 1 - config.warmup_steps
    progress = min(1.0, (step - config.warmup_steps) / span) if span > 0 else 1.0
    floor = config.min_lr_ratio
    return config.lr * (floor + (1 - floor) * 0.5 * (1 + math.cos(math.pi * progress)))


def _linear(config: OptimizerConfig, step: int, total_steps: int) -> float:
    """Return the factor of the linear schedule. It warms up from 0, and reaches its floor after the last update."""
    if step < config.warmup_steps:
        return step / config.warmup_steps
    remaining = max(0, total_steps - step) / max(1, total_steps - config.warmup_steps)
    return config.min_lr_ratio + (1 - config.min_lr_ratio) * remaining
