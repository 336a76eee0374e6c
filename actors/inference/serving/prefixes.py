"""What an entry remembers of the caches that its routes have parked, so that the next turn of a chat can reuse one.

Accounts never share a cache: the time to the first token would tell one of them what another has asked.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from actors.inference.serving.context import ServingContext
from actors.inference.serving.messages import MAX_PARKED, OpenRoute
from actors.inference.serving.request_check import token_array
from actors.inference.serving.requests import Request
from sharding.generation.batch import Array, common_prefix

SHORTEST = 8
"""Fewer tokens are computed about as fast as their cache is copied."""


@dataclass(frozen=True)
class Prefix:
    """The beginning of a prompt that the hops of an earlier route should still have."""

    number: int = -1
    route: tuple[str, ...] = ()
    tokens: int = 0
    is_nearly_all: bool = False
    """Whether the parked cache has so little else that the new one can replace it."""


@dataclass(frozen=True)
class _Parked:
    opened: OpenRoute
    cache_key: str
    ids: Array
    tick: int


class Prefixes:
    """A hop may have dropped a cache that is remembered here. It then says so, and the whole prompt is computed."""

    def __init__(self, context: ServingContext) -> None:
        self._context = context
        self._parked: dict[int, _Parked] = {}

    def add(self, opened: OpenRoute, request: Request, ids: Sequence[int]) -> bool:
        """Remember the ids that a route has computed; return whether its hops should park their caches."""
        context = self._context
        if not (context.setup.park_ticks and request.uses_cache and len(ids) >= SHORTEST):
            return False
        if (source := self._parked.pop(opened.source, None)) is not None and not opened.replaces:
            self._parked[opened.source] = source
        self._parked[opened.number] = _Parked(opened, request.cache_key, token_array(ids), context.ticks)
        if len(self._parked) > MAX_PARKED:
            del self._parked[next(iter(self._parked))]
        return True

    def find(self, request: Request, version: int, ids: Sequence[int]) -> list[Prefix]:
        """Return the caches that begin as these ids do, the longest match first, and of equal ones the newest."""
        wanted = token_array(ids)
        found = []
        owner = (request.account, request.cache_key, (version, request.is_base))
        for number, one in self._parked.items() if request.uses_cache else ():
            if (one.opened.account, one.cache_key, one.opened.weights) == owner:
                tokens = common_prefix(one.ids, wanted)
                if tokens >= SHORTEST and (self._context.setup.rolls_back or tokens == len(one.ids)):
                    found.append(Prefix(number, one.opened.route, tokens, 8 * tokens >= 7 * len(one.ids)))
        return sorted(found, key=lambda one: (one.tokens, one.number), reverse=True)

    def forget(self, number: int) -> None:
        """A hop no longer has this cache."""
        self._parked.pop(number, None)

    def tick(self) -> None:
        """Forget the caches that have expired, and with them the text of their chats."""
        oldest = self._context.ticks - self._context.setup.park_ticks
        self._parked = {number: one for number, one in self._parked.items() if one.tick >= oldest}
