"""Limits a replica's measured speed by the number of microbatches that it has memory for. Pure functions.

Plans and the assignment of stages use these *carried* speeds in deep pipelines, where the measured ones mislead.

By Little's law, its rate is at most those microbatches over the time for which it keeps each. That is the trip to the
last stage and back, so a fast replica of an early stage is worth less than it measures.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import accumulate

from actors.steps.shared.setup import StepSetup
from actors.steps.shared.step_state import StepContext

QUEUEING = 3.0
"""A trip through a busy pipeline takes this many times as long as its passes. Measured in virtual time."""


def stage_time(speeds: Sequence[float]) -> float:
    """Return the mean seconds of a token at a stage whose replicas have these tokens/s, and work in proportion."""
    return len(speeds) / sum(speeds) if speeds else 0.0


def memory_limits(setup: StepSetup, times: Sequence[float], transit_s: float = 0.0) -> list[float]:
    """Return the most tokens/s of one replica of each stage. See `trip_times` for the arguments."""
    return [setup.max_in_flight / trip if trip else math.inf for trip in trip_times(setup, times, transit_s)]


def trip_times(setup: StepSetup, times: Sequence[float], transit_s: float = 0.0) -> list[float]:
    """Return the seconds per token for which each stage keeps a microbatch.

    Args:
        setup: the run's settings.
        times: each stage's `stage_time`.
        transit_s: the further time of a whole trip. Each boundary is taken to have an equal share of it.
    """
    hop = transit_s / setup.tokens_per_microbatch / max(1, len(times) - 1)
    # From the last stage backwards: the passes of this stage and all later ones, and the boundaries between them.
    trips = [QUEUEING * passes + hops * hop for hops, passes in enumerate(accumulate(reversed(times)))]
    return trips[::-1]


def carried_speeds(context: StepContext, stages: Mapping[str, int]) -> dict[str, float]:
    """Return peer -> the tokens/s that it adds to its stage."""
    speeds = {peer: context.speeds.of(peer) for peer in stages}
    if not context.recovery.has_deep_pipeline:
        return speeds
    by_stage: list[list[float]] = [[] for _ in range(context.setup.stages)]
    for peer, stage in stages.items():
        by_stage[stage].append(speeds[peer])
    limits = memory_limits(context.setup, [stage_time(replicas) for replicas in by_stage], context.speeds.transit_s)
    return {peer: min(speeds[peer], limits[stage]) for peer, stage in stages.items()}
