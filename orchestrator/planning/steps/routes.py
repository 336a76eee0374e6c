"""Which replicas serve which microbatch: the rule of `actors/steps/routing/route_choice.py`, for thousands of them."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np


def choose_routes(stages: Sequence[Sequence[int]], speeds: Sequence[float], microbatches: int) -> list[tuple[int, ...]]:
    """Return the replica of each stage for every microbatch.

    Each microbatch goes to the replica that would be done first if it never waited. A part of the load is random, so
    that replicas do not always exchange with the same ones.

    Args:
        stages: numbers of the replicas of each stage.
        speeds: of all replicas, by number, in any unit.
        microbatches: of the step.
    """
    random = np.random.default_rng(0)
    columns = []
    for replicas in stages:
        numbers, rates = np.array(replicas), np.array([speeds[number] for number in replicas])
        if len(numbers) == 1:
            columns.append([replicas[0]] * microbatches)
            continue
        assigned, chosen = np.ones(len(numbers)), []
        for extra in random.uniform(0, 0.5, (microbatches, len(numbers))):
            best = int(np.argmin((assigned + extra) / rates))
            assigned[best] += 1
            chosen.append(int(numbers[best]))
        columns.append(chosen)
    return list(zip(*columns, strict=True))
