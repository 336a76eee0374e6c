"""The machines of the Ray cluster: what they have and what is free, and reserving room on them for participants."""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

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
    node_id: str = field(default="", compare=False)
    free_memory: float = field(default=math.inf, compare=False)
    """The bytes that nobody has reserved."""

    def room_for(self, needs: ShardNeeds) -> int:
        """Return how many participants with these needs fit into what is free."""
        fits = self.free_cpus / (needs.shards * needs.cpus)
        if needs.gpus:
            fits = min(fits, self.free_gpus / (needs.shards * needs.gpus))
        if needs.memory:
            fits = min(fits, self.free_memory / (needs.shards * needs.memory))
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
            cpus, gpus, free_cpus, free_gpus = (
                source.get(kind, 0.0) for source in (total, left) for kind in ("CPU", "GPU")
            )
            name = address if host == address else f"{host}, {address}"
            found.append(Machine(name, cpus, gpus, free_cpus, free_gpus, node["NodeID"], left.get("memory", 0.0)))
    return found


def room_for(machines: Iterable[Machine], needs: ShardNeeds) -> int:
    """Return how many participants with these needs fit into what is free."""
    return sum(machine.room_for(needs) for machine in machines)


def describe(machines: Sequence[Machine]) -> str:
    """Return what is free on each machine, those with most GPUs first."""
    ranked = sorted(machines, key=lambda machine: (-machine.gpus, -machine.free_cpus, machine.name))
    text = ", ".join(map(str, ranked[:MAX_LISTED]))
    return f"{text} and {len(ranked) - MAX_LISTED} other machines" if len(ranked) > MAX_LISTED else text


def spread_holders(
    holders: Sequence[tuple[int, ShardNeeds]], available: Sequence[Machine], placed: Sequence[tuple[str, ShardNeeds]]
) -> list[str]:
    """Return the id of each holder's node; empty for one that has no room, so that Ray may start a node for it.

    Ray would pack them, but those of a stage must not fail together. So each gets a machine without another holder of
    its stage, and with few participants for its size.

    Args:
        holders: the stage and the needs of each.
        available: the machines of the cluster. Ray may not have subtracted what `placed` has reserved yet.
        placed: the node and the needs of each other participant.
    """
    participants = Counter(node_id for node_id, _ in placed)
    left = {}
    for machine in available:
        reserved = sum(needs.shards * needs.cpus for node_id, needs in placed if node_id == machine.node_id)
        left[machine.node_id] = replace(machine, free_cpus=min(machine.free_cpus, machine.cpus - reserved))
    of_stage = Counter[tuple[str, int]]()
    chosen = []
    for stage, needs in holders:
        ranks = {
            node_id: (of_stage[node_id, stage], (participants[node_id] + 1) / machine.cpus)
            for node_id, machine in left.items()
            if machine.room_for(needs) > 0
        }
        best = min(ranks, key=ranks.__getitem__, default="")
        chosen.append(best)
        if best:
            of_stage[best, stage] += 1
            participants[best] += 1
            left[best] = replace(left[best], free_cpus=left[best].free_cpus - needs.shards * needs.cpus)
            left[best] = replace(left[best], free_memory=left[best].free_memory - needs.shards * needs.memory)
    return chosen


class NoRoomError(ConfigError):
    """The cluster has no room for all participants; the message says what they need, and what the machines have."""


@contextlib.contextmanager
def reserved_nodes(
    needs: Sequence[ShardNeeds],
    timeout_s: float,
    show_phase: Callable[[str], None],
    *,
    here: bool = False,
    holders: Mapping[int, int] | None = None,
) -> Iterator[list[str]]:
    """Reserve room for participants until the block ends; yield the id of each one's node.

    Ray chooses the nodes, and starts new ones if the cluster can grow. The reservation ends with this process, so a
    driver that is killed leaves nothing behind. A participant that has started reserves its room itself.

    Args:
        needs: of each participant. They may differ.
        timeout_s: how long to wait for room.
        show_phase: displays what is being waited for.
        here: take the node of this process, which has the participants' files and their port.
        holders: the place of each holder in `needs` -> its stage. They are placed last, by `spread_holders`.

    Raises NoRoomError.
    """
    node = {f"node:{ray.util.get_node_ip_address()}": 0.001} if here and len(machines()) > 1 else {}
    holders = holders or {}
    groups = {
        place: placement_group([bundle | node for bundle in one.bundles()], "STRICT_PACK")
        for place, one in enumerate(needs)
        if place not in holders
    }
    try:
        _wait(list(groups.values()), [needs[place] for place in groups], timeout_s, show_phase)
        if holders:
            placed = [(_node(group), needs[place]) for place, group in groups.items()]
            chosen = spread_holders([(stage, needs[place]) for place, stage in holders.items()], machines(), placed)
            for place, node_id in zip(holders, chosen, strict=True):
                selector = [{"ray.io/node-id": node_id}] * needs[place].shards if node_id else None
                groups[place] = placement_group(needs[place].bundles(), "STRICT_PACK", bundle_label_selector=selector)
            _wait(list(groups.values()), [needs[place] for place in groups], timeout_s, show_phase)
        yield [_node(groups[place]) for place in range(len(needs))]
    finally:
        with contextlib.suppress(ray.exceptions.RayError):
            for group in groups.values():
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
