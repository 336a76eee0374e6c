"""Which replica adds which chunks of an average. One with a slow uplink owns fewer of them.

Each of R replicas sends the chunks that it does not own once, and those that it owns R - 1 times.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

from actors.steps.averaging.grid import Grid

MAX_WEIGHT = 16
"""The weight of the replica that owns most. A replica's share is its weight over the sum of the weights."""
WORTHWHILE = 0.9
"""Unequal shares are used if a round then takes at most this part of the time: measured rates are noisy."""


def sent_vectors(share: float, replicas: int) -> float:
    """Return how many times its vector a replica sends, and receives, if it owns this share of it."""
    return 1 + share * (replicas - 2)


def owned_shares(rates: Sequence[float]) -> tuple[float, ...]:
    """Return the shares with which the last replica has sent everything soonest.

    Args:
        rates: of the replicas' uplinks, above 0, in any unit.
    """
    replicas = len(rates)
    owners = sorted(rates)
    if replicas < 3:  # two replicas send their vector once, whatever they own
        return (1 / replicas,) * replicas
    # All owners finish together. A replica that needs longer for its own values alone owns nothing.
    while (time := (replicas - 2 + len(owners)) / sum(owners)) * owners[0] < 1:
        del owners[0]
    return tuple(max(0.0, (time * rate - 1) / (replicas - 2)) for rate in rates)


def weights_for(rates: Sequence[float]) -> tuple[int, ...]:
    """Return the weights for a leader's order; none if equal shares are about as good."""
    if len(rates) < 3:
        return ()
    shares = owned_shares(rates)
    replicas = len(rates)
    time = max(sent_vectors(share, replicas) / rate for share, rate in zip(shares, rates, strict=True))
    if time >= WORTHWHILE * sent_vectors(1 / replicas, replicas) / min(rates):
        return ()
    return tuple(round(MAX_WEIGHT * share / max(shares)) for share in shares)


def grid_time(rates: Sequence[float], left_over: int) -> float:
    """Return the time for a vector of size 1 in a grid that leaves the slowest replicas over. `rates` ascend."""
    return max(1 / rates[0], sent_vectors(1 / (len(rates) - left_over), len(rates)) / rates[left_over])


def grid_weights(rates: Sequence[float]) -> tuple[int, ...]:
    """Return the weights for a grid: 0 for the replicas that should add nothing; none if that gains too little."""
    ascending = sorted(rates)
    left_over = min(range(len(rates) // 2 + 1), key=lambda count: grid_time(ascending, count))
    if grid_time(ascending, left_over) >= WORTHWHILE * grid_time(ascending, 0):
        return ()
    return tuple(MAX_WEIGHT * (rate >= ascending[left_over]) for rate in rates)


def owner_of(chunk: int, group: Sequence[str], weights: tuple[int, ...] = (), grid: Grid | None = None) -> str:
    """Return the replica that adds a chunk. Without weights that fit the group, the replicas take turns."""
    if grid is not None:
        return group[grid.owner(chunk)]
    turns = _turns(weights) if len(weights) == len(group) else ()
    return group[turns[chunk % len(turns)] if turns else chunk % len(group)]


@lru_cache(maxsize=16)
def _turns(weights: tuple[int, ...]) -> tuple[int, ...]:
    """Return each replica's place as often as its weight says, evenly spread, so that all links are busy throughout."""
    if not all(0 <= weight <= MAX_WEIGHT for weight in weights):
        return ()
    due = sorted(((turn + 0.5) / weight, place) for place, weight in enumerate(weights) for turn in range(weight))
    return tuple(place for _, place in due)
