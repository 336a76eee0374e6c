"""Keeps nodes for a run that has no participant on them. Ray's autoscaler ends a node on which nothing is reserved.

A *hold* is a placement group that reserves the room of one participant, meaning its CPUs and GPUs, on one node.
`Supervisor` takes holds on idle nodes and between two launches, and releases them just before it starts participants.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace

from ray.util.placement_group import PlacementGroup, placement_group_table

from actors.interface.shard_needs import ShardNeeds
from orchestrator.run.cluster.machines import CHOSEN_NODE_S, NODE_ID, Machine, reserve, unreserve


@dataclass(eq=False)
class _Hold:
    node: str
    needs: ShardNeeds
    group: PlacementGroup
    deadline: float | None = None
    """When Ray has to have granted it. The time counts from the first `refresh`."""
    is_granted: bool = False


class Holds:
    """One placement group for each participant that the run is going to start. They end with this process."""

    def __init__(self) -> None:
        self._holds: list[_Hold] = []

    @property
    def is_settled(self) -> bool:
        """Whether Ray had granted all of them at the last `refresh`."""
        return all(hold.is_granted for hold in self._holds)

    def add(self, node: str, needs: ShardNeeds) -> None:
        """Ask for one participant's room. If another participant still has it, Ray grants it when that one ends."""
        self._holds.append(_Hold(node, needs, reserve(needs, {NODE_ID: node})))

    def refresh(self, usable: Collection[str]) -> None:
        """Find out which holds are granted. Drop those on nodes that are not `usable`, and those that are overdue."""
        now = time.monotonic()
        for hold in self._holds:
            hold.deadline = hold.deadline or now + CHOSEN_NODE_S
            hold.is_granted = hold.is_granted or placement_group_table(hold.group)["state"] == "CREATED"
        # If a hold misses its deadline, another job has won its room.
        self._remove(lambda hold: hold.node not in usable or not (hold.is_granted or now < (hold.deadline or now)))

    def fill(self, machines: Sequence[Machine], needs: ShardNeeds, most: int) -> None:
        """Hold the free room of `machines`, up to `most` holds in all. `machines` must come from `available`."""
        surplus = self._holds[max(0, most) :]
        self._remove(lambda hold: hold in surplus)
        for machine in machines:
            here = [hold for hold in self._holds if hold.node == machine.node_id]
            if all(hold.is_granted for hold in here):
                free = machine.room_for(needs) - len(here)
                for _ in range(min(free, most - len(self._holds))):
                    self.add(machine.node_id, needs)

    def available(self, machines: Sequence[Machine]) -> list[Machine]:
        """Return the machines as they would be without the holds."""
        return [self._with_room(machine) for machine in machines]

    def _with_room(self, machine: Machine) -> Machine:
        for hold in self._holds:
            if hold.is_granted and hold.node == machine.node_id:
                machine = vacated(machine, hold.needs)
        return machine

    def release(self, node: str | None = None) -> None:
        """Give back the room on a node, or on all."""
        self._remove(lambda hold: node in (None, hold.node))

    def _remove(self, is_over: Callable[[_Hold], bool]) -> None:
        for hold in [hold for hold in self._holds if is_over(hold)]:
            self._holds.remove(hold)
            unreserve([hold.group])


def vacated(machine: Machine, needs: ShardNeeds) -> Machine:
    """Return a machine with the room of one participant given back. Ray's figures lag, and may have it already."""
    freed = machine.beside(needs, participants=-1)
    fractions = list(machine.gpu_fractions)
    for _ in range(min(needs.shards, fractions.count(needs.gpus))):
        fractions.remove(needs.gpus)
    return replace(
        freed,
        free_cpus=min(freed.free_cpus, machine.cpus),
        free_gpus=min(freed.free_gpus, machine.gpus),
        gpu_fractions=tuple(fractions),
    )
