"""Calls to several participants, of which some may be dead or slow."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any


def answers_in_time(calls: Sequence[Any], timeout_s: float) -> list[Any]:
    """Return the results of those of these Ray calls that succeed in time."""
    import ray

    if not calls:
        return []
    results = []
    for call in ray.wait(list(calls), num_returns=len(calls), timeout=timeout_s)[0]:
        with contextlib.suppress(ray.exceptions.RayError):
            results.append(ray.get(call))
    return results
