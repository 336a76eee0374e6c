"""With which weights a replica can answer. In a run that trains, they are copies, which no commit changes."""

from __future__ import annotations

from collections.abc import Collection

from actors.inference.serving.context import ServingContext
from actors.inference.serving.events import KeepVersions
from actors.inference.serving.messages import MAX_VERSIONS


class KeptVersions:
    """A copy is made when an entry wants the commit that the shards hold, and stays while one wants it."""

    def __init__(self, context: ServingContext) -> None:
        self._context = context
        self._copies: tuple[int, ...] = ()

    @property
    def versions(self) -> tuple[int, ...]:
        """Those with which a route can be opened."""
        situation = self._context.situation
        if situation.held < 0 or situation.stage < 0 or situation.has_ended:
            return ()
        return self._copies if self._context.setup.copies_commits else (situation.held, *situation.others)

    def update(self, wanted: Collection[int], in_use: Collection[int]) -> None:
        """Drop and make copies. That of the last commit stays for the next request."""
        context = self._context
        held = self._context.situation.held
        if not context.situation.is_built:
            self._copies = ()
        if not (context.setup.copies_commits and context.situation.is_built):
            return
        copies = tuple(one for one in self._copies if one in in_use or (held >= 0 and (one in wanted or one == held)))
        can_copy = held >= 0 and not context.situation.is_changing and len(copies) < MAX_VERSIONS
        if can_copy and held in wanted and held not in copies:
            copies += (held,)
        if copies != self._copies:
            self._copies = copies
            context.out.append(KeepVersions(copies))
