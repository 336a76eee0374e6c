"""The routes that pass a replica, and which of their pieces it computes next.

A replica computes all that waits in one batch, which reads the weights once. Stage 0 divides the answers on a route
into one batch for each device, so all stages work at once. Stages that share a machine's cores count as one device, and
take turns with all of them; set `serve.threads` to give each its own.

While answers are being written, stage 0 lets prompts pass one small piece at a time. It sizes a piece by the time that
the last one took, to delay the answers by about 0.3 s or one trip.
"""

from __future__ import annotations

from array import array
from collections import Counter, defaultdict, deque
from collections.abc import Collection
from dataclasses import dataclass, field

from actors.inference.serving.drafts import Trip
from actors.inference.serving.messages import MAX_PIECES, MAX_ROWS, PIECE, OpenRoute
from sharding.generation.batch import Array

STALL_S = 0.3
"""A piece of a prompt should delay the tokens of other answers by about this long. Less makes prompts slower."""
SMALLEST_PIECE = 16


@dataclass(eq=False)
class HostedRoute:
    """A route for which this replica has a cache."""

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
    source: int | None = None
    """The slot of the parked cache with which it begins."""
    cached: int = 0
    """The tokens that it could take from there, and after its first piece has come those that it does take."""
    confirmed: int = 0
    """`done`, without the drafts that may have been wrong."""
    ids: array[int] = field(default_factory=lambda: array("i"))
    """On stage 0, the text so far."""
    trip: Trip | None = None
    """On stage 0, the token that is under way, if its time says something about drafts."""

    @property
    def is_decoding(self) -> bool:
        """Whether the shards have got all of its prompt."""
        return self.given >= self.opened.prompt_tokens

    def go_on_at(self, position: int) -> None:
        """The next piece begins here: after a reused prefix, or in the place of a wrong draft."""
        self.received = self.given = self.done = self.confirmed = position


class PromptPace:
    """While answers are being written, stage 0 lets prompts pass in one small batch at a time, sized by its trip."""

    def __init__(self) -> None:
        self._rows = 4 * SMALLEST_PIECE
        self._timed: tuple[int, int, float] | None = None
        """The number, the rows of prompts and the beginning of a batch that is under way."""

    def rows(self, routes: Collection[HostedRoute], now: float, plain_s: float) -> int:
        """Return how many rows of prompts the next batch may have. `plain_s` is the time of a single token's trip."""
        if self._timed is not None:
            number, rows, began = self._timed
            if not any(batch == number for route in routes for _, batch in route.under_way):
                fitting = rows * max(STALL_S, plain_s) / max(now - began - plain_s, 1e-3)
                self._rows = min(max(SMALLEST_PIECE, round(fitting)), 2 * self._rows, PIECE)
                self._timed = None
            elif now - began > 10 * max(STALL_S, plain_s):  # a route that stands still must not hold up the others
                self._timed = None
        if not any(route.stage == 0 and route.received > route.opened.prompt_tokens for route in routes):
            return PIECE
        return self._rows if self._timed is None else 0

    def sent(self, number: int, rows: int, now: float) -> None:
        """Stage 0 begins a batch with this many rows of prompts."""
        if self._timed is None and rows >= SMALLEST_PIECE:
            self._timed = number, rows, now


def next_batch(routes: Collection[HostedRoute], prompt_rows: int = PIECE) -> list[HostedRoute]:
    """Return the routes whose next piece is computed now: all that wait and fit, those that have waited longest first.

    A batch costs little more than a single token, as long as reading the weights takes most of the time. So stage 0
    divides the answers on one route into just as many batches as that route has devices: each device is at work, and
    stages that share one do not compete for it with small batches. Later stages take whatever has arrived.

    On stage 0, a piece of a prompt is split if it has more than what is left of `prompt_rows`.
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
    rows = 0
    for route in ready:
        opened = route.opened
        tokens = len(route.waiting[0][0])
        hops = opened.route
        window = opened.window
        if route.stage == 0 and (len(under_way[hops]) >= window or taken[hops] * window >= answers[hops]):
            continue
        if rows + tokens > MAX_ROWS or (batch and _kind(route) != _kind(batch[0])):
            continue
        if not route.is_decoding:
            if prompt_rows <= 0:
                continue
            if route.stage == 0 and tokens > prompt_rows + SMALLEST_PIECE:
                (ids,) = route.waiting.popleft()
                route.waiting.extendleft(((ids[prompt_rows:],), (ids[:prompt_rows],)))
            prompt_rows -= tokens
        batch.append(route)
        taken[hops] += 1
        rows += tokens
    return batch[:MAX_PIECES]


def _kind(route: HostedRoute) -> object:
    """The pieces of a batch need the same weights, and their rows the same type."""
    return route.opened.weights, route.waiting[0][-1].dtype
