"""Tells Ray's autoscaler how many further participants a run wants.

`request_resources` would replace the requests of other jobs, and would keep nodes running after this driver's death.
Placement groups that wait do neither.
"""

from __future__ import annotations

from collections.abc import Collection

from ray.util.placement_group import PlacementGroup

from actors.interface.shard_needs import ShardNeeds
from orchestrator.run.cluster.machines import NODE_ID, reserve, unreserve

MAX_GROUPS = 64
"""The most participants that are asked for at a time. Ray tries each waiting group again and again."""


class Demand:
    """One waiting placement group for each participant that has no room. `needs` are those of one participant."""

    def __init__(self, needs: ShardNeeds) -> None:
        self._needs = needs
        self._groups: list[PlacementGroup] = []
        self._nodes: frozenset[str] = frozenset()

    def set(self, participants: int, nodes: Collection[str]) -> None:
        """Ask for room for `participants` on nodes other than `nodes`.

        A group on one of `nodes` could take the room of a participant that restarts. A group that Ray has placed on
        a new node gives that room back here.
        """
        if frozenset(nodes) != self._nodes:
            self._shrink(0)
            self._nodes = frozenset(nodes)
        self._shrink(participants)
        elsewhere = {NODE_ID: f"!in({','.join(sorted(self._nodes))})"}
        while len(self._groups) < min(participants, MAX_GROUPS):
            self._groups.append(reserve(self._needs, elsewhere))

    def clear(self) -> None:
        """Ask for nothing."""
        self._shrink(0)

    def _shrink(self, count: int) -> None:
        unreserve(self._groups[count:])
        del self._groups[count:]
