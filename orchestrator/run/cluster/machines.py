"""The machines of the Ray cluster: what they have and what is free, and reserving room on them for participants."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

import ray
from ray._private.state import available_resources_per_node  # a developer API; Ray has no other source of these figures
from ray.util.placement_group import PlacementGroup, placement_group, placement_group_table, remove_placement_group

from actors.interface.shard_needs import ShardNeeds, counted
from orchestrator.config.run_config import ConfigError

MAX_LISTED = 8
"""Machines that a message describes."""


@dataclass(frozen=True)
class Machine:
    """A node of the cluster."""

    name: str
    cpus: float
    gpus: float
    free_cpus: float
    free_gpus: float

    def room_for(self, needs: ShardNeeds) -> int:
        """Return how many participants with these needs fit into what is free."""
        fits = self.free_cpus / (needs.shards * needs.cpus)
        if needs.gpus:
            fits = min(fits, self.free_gpus / (needs.shards * needs.gpus))
        return int(fits + 1e-6)  # quotients of decimal fractions are not exact

    def __str__(self) -> str:
        gpus = f"{self.free_gpus:g} of {counted(self.gpus, 'GPU')}" if self.gpus else "no GPU"
        return f"{self.name} ({gpus}, {self.free_cpus:g} of {counted(self.cpus, 'CPU')})"


def machines() -> list[Machine]:
    """Return the machines of the cluster to which this process is connected."""
    free = available_resources_per_node()
    found = []
    for node in ray.nodes():
        if node["Alive"]:
            address = node["NodeManagerAddress"]
            host = node["NodeManagerHostname"]
            total = node["Resources"]
            left = free.get(node["NodeID"], {})
            figures = [source.get(kind, 0.0) for source in (total, left) for kind in ("CPU", "GPU")]
            found.append(Machine(address if host == address else f"{host}, {address}", *figures))
    return found


def room_for(machines: Iterable[Machine], needs: ShardNeeds) -> int:
    """Return how many participants with these needs fit into what is free."""
    return sum(machine.room_for(needs) for machine in machines)


def describe(machines: Sequence[Machine]) -> str:
    """Return what is free on each machine, those with most GPUs first."""
    ranked = sorted(machines, key=lambda machine: (-machine.gpus, -machine.free_cpus, machine.name))
    text = ", ".join(map(str, ranked[:MAX_LISTED]))
    return f"{text} and {len(ranked) - MAX_LISTED} other machines" if len(ranked) > MAX_LISTED else text


class NoRoomError(ConfigError):
    """The cluster has no room for all participants; the message says what they need, and what the machines have."""


@contextlib.contextmanager
def reserved_nodes(
    needs: Sequence[ShardNeeds], timeout_s: float, show_phase: Callable[[str], None], *, here: bool = False
) -> Iterator[list[str]]:
    """Reserve room for participants until the block ends; yield the id of each one's node.

    Ray chooses the nodes, and starts new ones if the cluster can grow. The reservation ends with this process, so a
    driver that is killed leaves nothing behind. A participant that has started reserves its room itself.

    Args:
        needs: of each participant. They may differ.
        timeout_s: how long to wait for room.
        show_phase: displays what is being waited for.
        here: take the node of this process, which has the participants' files and their port.

    Raises NoRoomError.
    """
    node = {f"node:{ray.util.get_node_ip_address()}": 0.001} if here and len(machines()) > 1 else {}
    groups = [placement_group([bundle | node for bundle in one.bundles()], "STRICT_PACK") for one in needs]
    try:
        _wait(groups, needs, timeout_s, show_phase)
        yield [_node(group) for group in groups]
    finally:
        with contextlib.suppress(ray.exceptions.RayError):
            for group in groups:
                remove_placement_group(group)


def _wait(
    groups: list[PlacementGroup], needs: Sequence[ShardNeeds], timeout_s: float, show_phase: Callable[[str], None]
) -> None:
    deadline = time.monotonic() + timeout_s
    for group in groups:
        while not group.wait(min(1.0, max(0.1, deadline - time.monotonic()))):
            waiting = [
                str(need)
                for one, need in zip(groups, needs, strict=True)
                if placement_group_table(one)["state"] != "CREATED"
            ]
            lack = (
                f"for {len(waiting)} of {len(groups)} participants. Each needs "
                f"{', or '.join(dict.fromkeys(waiting))} on one machine. Free: "
                f"{describe(machines())}"
            )
            if time.monotonic() > deadline:
                raise NoRoomError(f"After {timeout_s:g} s, the Ray cluster still has no room {lack}.")
            show_phase(f"waiting for room {lack}")


def _node(group: PlacementGroup) -> str:
    nodes: dict[int, str] = placement_group_table(group)["bundles_to_node_id"]
    return nodes[0]
