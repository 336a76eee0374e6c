"""A replica's memory for keys and values: what its routes have taken, and the caches that are parked for later turns.

A parked cache gives way to any route that needs room, the least recently used one first.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from actors.inference.serving.batching import HostedRoute
from actors.inference.serving.context import ServingContext
from actors.inference.serving.messages import MAX_DRAFTS, MAX_PARKED, OpenRoute
from sharding.generation.batch import BLOCK, blocks_for

MAX_PARKED_STATES = 8
"""Fewer caches with recurrent layers are parked, because their states are large however few tokens they have."""


@dataclass(frozen=True)
class ParkedCache:
    """The cache of a route that has ended."""

    opened: OpenRoute
    stage: int
    slot: int
    tokens: int
    nbytes: int
    tick: int


class CacheRoom:
    """Keeps all caches together within `ServingSetup.cache_bytes`. `routes` are the open routes of the replica."""

    def __init__(self, context: ServingContext, routes: Mapping[tuple[str, int], HostedRoute]) -> None:
        self._context = context
        self._routes = routes
        self.parked: dict[tuple[str, int], ParkedCache] = {}
        """(Entry, route number) -> the cache that is parked for it."""
        self.freed: list[int] = []
        """Slots whose caches go with the next batch, before it makes any."""

    def tokens(self, stage: int) -> int:
        """Return how many tokens all caches together may have."""
        return self._context.setup.cache_bytes // max(1, self._bytes(stage, BLOCK)) * BLOCK

    def admit(self, route: HostedRoute) -> bool:
        """Give a new route room for its prompt, and the parked cache that it names. Return False if there is none."""
        opened = route.opened
        key = (route.entry, route.opened.source)
        route.nbytes = self._bytes(route.stage, min(opened.capacity, opened.prompt_tokens + 1))
        # Without a spare block for each answer, the next one that grows would push this route out again.
        needed = route.nbytes + self._bytes(route.stage, BLOCK * len(self._routes))
        if needed > self._obtainable():
            return False
        if (source := self.parked.get(key)) is not None and self._may_reuse(opened, source):
            route.source = source.slot
            route.cached = min(opened.reuse, source.tokens)
            can_copy = needed <= (self._unused() if opened.replaces else self._obtainable() - source.nbytes)
            del self.parked[key]
            if can_copy or source.slot in self._awaited():
                self.parked[key] = source
            else:
                route.slot = source.slot
                route.nbytes = max(route.nbytes, source.nbytes)
        self._evict(route.nbytes)  # the source is now the last in line, and there is room before it is reached
        return True

    def grow(self, route: HostedRoute, tokens: int) -> bool:
        """Give an open route room for this many tokens in all. Return False if other routes have it."""
        if (more := self._bytes(route.stage, tokens) - route.nbytes) > 0:
            if more > self._obtainable():
                return False
            self._evict(more)
            route.nbytes += more
        return True

    def release(self, route: HostedRoute, *, parks: bool) -> None:
        """Park or free the cache of a route that has been closed."""
        context = self._context
        opened = route.opened
        if not (parks and route.turn and context.setup.park_ticks):
            self.freed += [route.slot] if route.turn or route.source == route.slot else []
            return
        if opened.replaces:
            self._drop((route.entry, opened.source))
        if (key := (route.entry, opened.number)) in self.parked:  # no honest entry uses a number twice
            self.freed.append(route.slot)
            return
        nbytes = min(route.nbytes, self._bytes(route.stage, route.given + MAX_DRAFTS))
        self.parked[key] = ParkedCache(opened, route.stage, route.slot, route.given, nbytes, context.ticks)
        for oldest in list(self.parked)[: -(MAX_PARKED if context.setup.rolls_back else MAX_PARKED_STATES)]:
            self._drop(oldest)

    def expire(self, versions: Collection[int]) -> None:
        """Drop the parked caches that are old, or that no route can use any more."""
        context = self._context
        for key, one in list(self.parked.items()):
            has_weights = one.opened.version in versions and one.stage == context.situation.stage
            if not (has_weights and key[0] in context.reachable) or context.ticks - one.tick > context.setup.park_ticks:
                self._drop(key)

    def _may_reuse(self, opened: OpenRoute, source: ParkedCache) -> bool:
        is_same = all(getattr(opened, name) == getattr(source.opened, name) for name in ("account", "weights", "route"))
        return is_same and (self._context.setup.rolls_back or opened.reuse == source.tokens)

    def _bytes(self, stage: int, tokens: int) -> int:
        return blocks_for(tokens) * BLOCK * self._context.setup.bytes_per_token[stage]

    def _awaited(self) -> set[int | None]:
        """Return the slots that routes will copy with their first batch."""
        return {route.source for route in self._routes.values() if not route.turn}

    def _unused(self) -> int:
        taken = sum(one.nbytes for one in self._routes.values()) + sum(one.nbytes for one in self.parked.values())
        return self._context.setup.cache_bytes - taken

    def _obtainable(self) -> int:
        awaited = self._awaited()
        return self._unused() + sum(one.nbytes for one in self.parked.values() if one.slot not in awaited)

    def _evict(self, nbytes: int) -> None:
        for key in list(self.parked):
            if self._unused() >= nbytes:
                return
            self._drop(key)

    def _drop(self, key: tuple[str, int]) -> None:
        if key in self.parked and self.parked[key].slot not in self._awaited():
            self.freed.append(self.parked.pop(key).slot)
