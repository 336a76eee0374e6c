"""Finds the largest trial that a device finishes in a given time."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import median

import torch

from orchestrator.config.run_config import ConfigError
from orchestrator.planning.trial.arms import Arm, Role
from orchestrator.planning.trial.scale import Scale, size_of
from orchestrator.planning.trial.training import ExactModel
from sharding.model.loss import mean_cross_entropy
from sharding.plan.codec_steps import Coding

SLOWDOWN = {Role.BOUNDARIES: 1.4, Role.ROUNDS: 2.2}
"""The time of a step of these trainings over that of the plain one, as measured on a processor with `transform`."""
FIXED_SHARE = 0.2
"""The part of the plain model's time that a smaller one does not save."""
TIMED_PASSES = 7


def relative_costs(arms: Sequence[Arm]) -> list[float]:
    """Return the time of each training over that of the first, which is the plain one."""
    plain = arms[0].config
    costs = []
    for arm in arms:
        by_size = FIXED_SHARE + (1 - FIXED_SHARE) * size_of(arm.config.model) / size_of(plain.model)
        costs.append(SLOWDOWN.get(arm.role, by_size) * arm.config.train.steps / plain.train.steps)
    return costs


def estimated_minutes(arms: Sequence[Arm], scale: Scale, device: str) -> float:
    """Time some passes of the plain model, and return how long all trainings would take; infinity without room."""
    config = arms[0].config
    config = replace(config, model=replace(config.model, vocab_size=scale.vocab_size, separator_id=0))
    seconds = []
    try:
        learner = ExactModel(config, device)
        ids = torch.randint(scale.vocab_size, (config.train.microbatch_size, scale.seq_len + 1)).to(device)
        for _ in range(TIMED_PASSES):
            began = time.perf_counter()
            logits = learner.logits(ids[:, :-1], ids[:, 1:], Coding.DENSE, 0)
            torch.autograd.backward(mean_cross_entropy(logits, ids[:, 1:], config.train.z_loss))
            learner.update(0.0)  # it waits for the device
            seconds.append(time.perf_counter() - began)
    except torch.OutOfMemoryError:
        return math.inf
    return median(seconds) * config.train.num_microbatches * scale.steps * sum(relative_costs(arms)) / 60


def largest_within(minutes: float, scales: Sequence[Scale], estimate: Callable[[Scale], float]) -> Scale:
    """Return the last of these growing scales that takes no longer. Raises ConfigError if even the first does."""
    largest, *others = scales
    needed = estimate(largest)
    if math.isinf(needed):
        raise ConfigError("The GPU has no room for the smallest trial. End other programs, or set local.device=cpu.")
    if needed > minutes:
        raise ConfigError(
            f"The smallest trial takes longer on this machine. Give it --minutes {math.ceil(1.5 * needed)}."
        )
    for scale in others:
        if estimate(scale) > minutes:
            break
        largest = scale
    return largest
