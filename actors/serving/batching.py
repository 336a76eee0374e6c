"""The routes that pass a replica, and which of their pieces it computes next."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Collection
from dataclasses import dataclass, field

from actors.serving.messages import MAX_PIECES, PIECE, OpenRoute
from sharding.generation.batch import Array


@dataclass(eq=False)
class HostedRoute:
    """A route for which this replica has reserved a cache."""

    entry: str
    opened: OpenRoute
    stage: int
    slot: int
    """Names its cache in the shards."""
    nbytes: int
    waiting: deque[tuple[Array, ...]] = field(default_factory=deque)
    """Pieces: their ids and, after stage 0, their activations."""
    received: int = 0
    """Tokens that have arrived, or on stage 0 were chosen."""
    given: int = 0
    """Tokens that the shards have got."""
    done: int = 0
    """Tokens that they have computed."""
    turn: int = 0
    """Number of its last batch."""
    under_way: deque[tuple[int, int]] = field(default_factory=deque)
    """On stage 0: (position after it, number of its batch) of each piece that has not passed the last stage yet."""


def next_batch(routes: Collection[HostedRoute]) -> list[HostedRoute]:
    """Return the routes whose next piece is computed now: all that wait and fit, those that have waited longest first.

    A batch costs little more than a single token, as long as reading the weights takes most of the time. So stage 0
    divides the answers on one route into just as many batches as that route has devices: each device is at work, and
    stages that share one do not compete for it with small batches. Later stages take whatever has arrived.
    """
    ready = sorted((route for route in routes if route.waiting), key=lambda route: route.turn)
    if not ready:
        return []
    answers = Counter(route.opened.route for route in routes)
    under_way: defaultdict[tuple[str, ...], set[int]] = defaultdict(set)
    for route in routes:
        under_way[route.opened.route].update(batch for _, batch in route.under_way)
    batch: list[HostedRoute] = []
    taken: Counter[tuple[str, ...]] = Counter()
    prompt_tokens = 0
    for route in ready:
        opened, tokens = route.opened, len(route.waiting[0][0])
        hops, window = opened.route, opened.window
        if route.stage == 0 and (len(under_way[hops]) >= window or taken[hops] * window >= answers[hops]):
            continue
        if (tokens > 1 and prompt_tokens >= PIECE) or (batch and opened.version != batch[0].opened.version):
            continue
        batch.append(route)
        taken[hops] += 1
        prompt_tokens += tokens if tokens > 1 else 0
    return batch[:MAX_PIECES]
