"""Reserves room for a participant's shards on its node, and starts their actors there.

This module imports next to nothing, for the reason that `shard_actor.py` gives.

A newcomer's MeshActor calls `HeadStart.begin` first, so that its shards import torch while it imports its own modules.
`RayShardGroup` later gets these actors from `ShardRoom.shards`, which otherwise starts new ones.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

import ray
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from actors.interface.shard_needs import ShardNeeds
from actors.shards.forking import may_fork, shard_runtime_env
from actors.shards.shard_actor import ShardActor

if TYPE_CHECKING:
    from actors.interface.spec import ParticipantSpec


@dataclass(frozen=True)
class ShardOptions:
    """How Ray starts the shards of a participant."""

    name: str
    """The participant's name, for the Ray dashboard."""
    namespace: str
    may_fork: bool

    @staticmethod
    def of(spec: ParticipantSpec) -> ShardOptions:
        """Return the options for a participant's shards."""
        from actors.interface.spec import NAMESPACE

        return ShardOptions(spec.actor_name, NAMESPACE, may_fork(spec))


@dataclass(frozen=True)
class ReleasedShards:
    """Shards that are giving up their stage."""

    actors: list[Any]
    are_free: asyncio.Task[bool]
    """Whether they can take another stage. If not, they are killed by then."""


class ShardRoom:
    """A placement group with a bundle for each shard. Shards that replace failed ones use the same bundles.

    It belongs to the process that makes it: Ray removes it with that process, however it ends. So do the shards. The
    next process of the participant makes its own.

    Args:
        name: of the participant, for the Ray dashboard.
        needs: of the shards.
    """

    def __init__(self, name: str, needs: ShardNeeds) -> None:
        self.needs = needs
        here = {"ray.io/node-id": ray.get_runtime_context().get_node_id()}
        self._group = ray.util.placement_group(
            needs.bundles(), "STRICT_PACK", name=f"{name}/{os.getpid()}", bundle_label_selector=[here] * needs.shards
        )
        self._ahead: list[Any] = []
        self.released: ReleasedShards | None = None
        """The last group leaves its processes here if they are healthy, and the next one takes them."""

    def start_ahead(self, options: ShardOptions) -> None:
        """Start the first shards now, and let them import torch. An error there shows when they build their stage."""
        descriptions = [f"rank {rank} of a newcomer, whose stage is in its log" for rank in range(self.needs.shards)]
        self._ahead = self.shards(options, 0, descriptions)
        for actor in self._ahead:
            actor.load.remote()

    def shards(self, options: ShardOptions, number: int, descriptions: Sequence[str]) -> list[Any]:
        """Return a ShardActor without a stage for each rank. Until the room is reserved, Ray delays their start.

        Args:
            options: for Ray.
            number: how many groups this process had before. It makes the names unique, as Ray may still know old ones.
            descriptions: of each rank, for the dashboard.
        """
        ahead = self._ahead
        self._ahead = []
        if ahead:
            return ahead
        suffix = f".{number}" if number else ""
        return [
            cast(Any, ShardActor)
            .options(
                name=f"{options.name}/shard-{rank}{suffix}",
                namespace=options.namespace,
                num_gpus=self.needs.gpus,
                runtime_env=shard_runtime_env() if options.may_fork else None,
                scheduling_strategy=PlacementGroupSchedulingStrategy(self._group, placement_group_bundle_index=rank),
            )
            .remote(description)
            for rank, description in enumerate(descriptions)
        ]

    async def wait(self, seconds: float) -> bool:
        """Return whether the room is reserved within this time."""
        return bool(await asyncio.to_thread(self._group.wait, seconds))


@dataclass(frozen=True)
class HeadStart:
    """All that a newcomer's MeshActor needs to start its shards, which then import side by side with it."""

    options: ShardOptions
    needs: ShardNeeds
    reservation: PlacementGroup
    """The placement group with which the driver has kept room for the shards."""

    def begin(self) -> ShardRoom:
        """Take over the driver's room, and start the shards in it."""
        with contextlib.suppress(ray.exceptions.RayError):  # the driver removes it, too
            ray.util.remove_placement_group(self.reservation)
        room = ShardRoom(self.options.name, self.needs)
        room.start_ahead(self.options)
        return room
