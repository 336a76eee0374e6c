"""Starts a newcomer's shards before it knows its stage, since both take seconds."""

from __future__ import annotations

from collections.abc import Callable

from actors.interface.spec import ParticipantSpec
from actors.shards.ray_group import RayShardGroup

MakeGroup = Callable[[ParticipantSpec, Callable[[str], None], int], RayShardGroup]


class HeadStart:
    """Wraps `make`. Starts a group for `likely` at once, and hands it out first if that guess was right."""

    def __init__(self, make: MakeGroup, likely: ParticipantSpec) -> None:
        self._make = make
        self._likely = likely
        early = make(likely, lambda reason: None, 0)
        early.load()
        self._early: RayShardGroup | None = early

    def __call__(self, served: ParticipantSpec, on_lost: Callable[[str], None], number: int) -> RayShardGroup:
        """Return a group for `served`."""
        early, self._early = self._early, None
        if early is not None:
            if served == self._likely:
                early.on_lost = on_lost
                return early
            early.close()
        return self._make(served, on_lost, number + 1)  # Ray may still know the names of the early group
