"""Decides which replica adds which chunks of an average, so that one with a slow uplink sends less.

The replica that adds a chunk is its *owner*. Each of R replicas sends the chunks that it does not own once, and those
that it owns R - 1 times. A *listener* has no gradient (*part*) of its own, so it sends only the chunks that it owns.
The leader turns measured uplinks into integer weights with `weights_for`, and each replica finds a chunk's owner from
them with `owner_of`.

For example, the weights (2, 1, 1) give the chunks 0, 1, 2, 3 to the replicas 0, 1, 2, 0, and so on in turn.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from functools import lru_cache

from actors.steps.shared.policies import ReduceTree

MAX_WEIGHT = 16
"""The weight of the replica that owns most. A replica's share is its weight over the sum of the weights."""
WORTHWHILE = 0.9
"""Unequal shares are used if a round then takes at most this part of the time: measured rates are noisy."""
FEWEST_PARTS = 3
"""Listeners add chunks only from this many parts on. Fewer say too little about the pace that they should have."""


def sent_vectors(share: float, replicas: int, listeners: int = 0, has_part: bool = True) -> float:
    """Return how many times its vector a member sends, and about receives, if it owns this share of it.

    Args:
        share: of the chunks.
        replicas: the members of the stage that have a part.
        listeners: those that have none.
        has_part: whether this member has one.
    """
    others = replicas + listeners - 1
    return 1 + share * (others - 1) if has_part else share * others


def owned_shares(rates: Sequence[float], listeners: Collection[int] = ()) -> tuple[float, ...]:
    """Return the shares with which the last member has sent everything soonest.

    Args:
        rates: of the members' uplinks, in any unit. They are above 0, except for listeners that must own nothing.
        listeners: the places of the members without a part.
    """
    members = len(rates)
    owners = sorted(rate for place, rate in enumerate(rates) if place not in listeners)
    if members < 3:  # two replicas send their vector once, whatever they own
        return tuple(0.0 if place in listeners else 1 / len(owners) for place in range(members))
    # All owners finish at the same `time`. By `sent_vectors`, a replica then owns (time * rate - 1) / (members - 2),
    # and a listener time * rate / (members - 1). These shares add up to 1, which gives the time.
    listening = sum(rates[place] for place in listeners) * (members - 2) / (members - 1)
    time = (members - 2 + len(owners)) / (sum(owners) + listening)
    while time * min(owners, default=math.inf) < 1:
        del owners[0]  # it needs longer for its own values alone, so it owns nothing
        time = (members - 2 + len(owners)) / (sum(owners) + listening)
    return tuple(
        time * rate / (members - 1) if place in listeners else max(0.0, (time * rate - 1) / (members - 2))
        for place, rate in enumerate(rates)
    )


def weights_for(rates: Sequence[float], listeners: Collection[int] = ()) -> tuple[int, ...]:
    """Return the weights for a leader's order; none if equal shares are about as good and nobody listens."""
    if listeners:
        return _weights_with_listeners(rates, listeners)
    if len(rates) < 3:
        return ()
    shares = owned_shares(rates)
    replicas = len(rates)
    time = max(sent_vectors(share, replicas) / rate for share, rate in zip(shares, rates, strict=True))
    if time >= WORTHWHILE * sent_vectors(1 / replicas, replicas) / min(rates):
        return ()
    return _rounded(shares, MAX_WEIGHT)


def _weights_with_listeners(rates: Sequence[float], listeners: Collection[int]) -> tuple[int, ...]:
    """Return the fastest of several weightings: one in which listeners own nothing, and roundings of the best shares.

    Many replicas have the same small weight beside a fast listener, so it matters how that is rounded.
    """
    places = [place for place in range(len(rates)) if place not in listeners]
    among_replicas = dict(
        zip(places, weights_for([rates[place] for place in places]) or [1] * len(places), strict=True)
    )
    without = tuple(among_replicas.get(place, 0) for place in range(len(rates)))
    if len(places) < FEWEST_PARTS or not any(rates[place] for place in listeners):
        return without
    shares = owned_shares(rates, listeners)

    def time(weights: tuple[int, ...]) -> float:
        total = sum(weights)
        return max(
            sent_vectors(weight / total, len(places), len(listeners), place not in listeners) / rate
            for place, (weight, rate) in enumerate(zip(weights, rates, strict=True))
            if rate
        )

    return min(without, *(_rounded(shares, most) for most in range(MAX_WEIGHT, MAX_WEIGHT // 2, -1)), key=time)


def _rounded(shares: Sequence[float], most: int) -> tuple[int, ...]:
    largest = max(shares)
    return tuple(round(most * share / largest) for share in shares)


def owner_of(
    chunk: int,
    group: Sequence[str],
    weights: tuple[int, ...] = (),
    grid: ReduceTree | None = None,
    *,
    staggered: bool = False,
) -> str:
    """Return the replica that adds a chunk. Without weights that fit the group, the replicas take turns.

    staggered: replicas of equal weight do not all follow each other, so one with many chunks has some in every window.
    """
    if grid is not None:
        return group[grid.owner(chunk)]
    turns = _turns(weights, staggered) if len(weights) == len(group) else ()
    return group[turns[chunk % len(turns)] if turns else chunk % len(group)]


@lru_cache(maxsize=16)
def _turns(weights: tuple[int, ...], staggered: bool) -> tuple[int, ...]:
    """Return each replica's place as often as its weight says, evenly spread, so that all links are busy throughout."""
    if not all(0 <= weight <= MAX_WEIGHT for weight in weights):
        return ()
    offsets = [(place + 0.5) / len(weights) if staggered else 0.5 for place in range(len(weights))]
    due = sorted(
        ((turn + offsets[place]) / weight, place) for place, weight in enumerate(weights) for turn in range(weight)
    )
    return tuple(place for _, place in due)
