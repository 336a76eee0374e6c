"""The machines of the Ray cluster: what they have and what is free, and reserving room on them for participants.

A participant's *room* is the CPUs, GPUs and memory that its shards need (`ShardNeeds`), all on one node. It is reserved
as a Ray placement group with one bundle for each shard. `machines` reads the cluster, `spread` chooses the nodes, and
`reserved_nodes` holds them while a run's participants start.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import ray
from ray._private.state import available_resources_per_node, state  # developer APIs; Ray has no other source of these
from ray.util.placement_group import PlacementGroup, placement_group, placement_group_table, remove_placement_group

from actors.interface.shard_needs import ShardNeeds, counted
from actors.transport.connections.address import join_address
from orchestrator.config.run_config import ConfigError

MAX_LISTED = 8
"""Machines that a message describes."""
NODE_ID = "ray.io/node-id"
"""The label that Ray gives each node for its id."""
CHOSEN_NODE_S = 5.0
"""The time that Ray has to reserve room on the nodes that were chosen. Another job may have taken it meanwhile."""
PLACING_S = 1.0
"""The longest wait for Ray to finish placing a group. It takes milliseconds, unless that node has just died."""
PLACING_POLL_S = 0.005
ROUNDING = 1e-6
"""The tolerance in comparisons, since sums and quotients of decimal fractions are not exact."""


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
    free_resources: Mapping[str, float] = field(default_factory=dict, compare=False)
    """What is free of Ray's custom resources."""
    labels: Mapping[str, str] = field(default_factory=dict, compare=False)
    is_draining: bool = False
    raylet: str = field(default="", compare=False)
    """The `host:port` of Ray's process on it."""
    gpu_fractions: tuple[float, ...] = field(default=(), compare=False)
    """The reservations of less than a GPU, which are not in `free_gpus`."""

    def has_kind_of(self, needs: ShardNeeds) -> bool:
        """Whether it has the labels and the custom resources that a participant asks for."""
        has_labels = all(_matches(self.labels.get(key), selector) for key, selector in needs.labels)
        return has_labels and all(name in self.free_resources for name, _ in needs.resources)

    def room_for(self, needs: ShardNeeds) -> int:
        """Return how many participants with these needs fit into what is free."""
        if self.is_draining or not self.has_kind_of(needs):
            return 0
        fits = self.free_cpus / (needs.shards * needs.cpus)
        for name, amount in needs.resources:
            fits = min(fits, self.free_resources.get(name, 0.0) / (needs.shards * amount))
        if needs.gpus:
            fits = min(fits, self._shards_on_gpus(needs.gpus) / needs.shards)
        if needs.memory:
            fits = min(fits, self.free_memory / (needs.shards * needs.memory))
        return int(fits + ROUNDING)

    def _shards_on_gpus(self, gpus: float) -> float:
        """Return how many shards with this many GPUs fit. Ray never takes one fraction from two GPUs."""
        # Ray tells only sums, so replay the fractional reservations to find what is left of each GPU.
        unshared = min(self.free_gpus + sum(self.gpu_fractions), max(self.gpus, self.free_gpus))
        whole = int(unshared + ROUNDING)
        gpus_left = [1.0] * whole + [max(0.0, unshared - whole)]
        for fraction in self.gpu_fractions:
            if fitting := [free for free in gpus_left if free + ROUNDING >= fraction]:
                gpus_left[gpus_left.index(min(fitting))] -= fraction  # Ray fills the fullest GPU first
        shards = gpus_left.count(1.0) / gpus if gpus >= 1 else sum(int(free / gpus + ROUNDING) for free in gpus_left)
        return min(shards, self.free_gpus / gpus)

    def beside(self, needs: ShardNeeds, participants: int = 1) -> Machine:
        """Return this machine after placing `participants` with these needs. A negative number frees room."""
        shards = participants * needs.shards
        taken = {name: self.free_resources.get(name, 0.0) - shards * amount for name, amount in needs.resources}
        fractions = (needs.gpus,) * shards if 0 < needs.gpus < 1 else ()
        return replace(
            self,
            gpu_fractions=self.gpu_fractions + fractions,
            free_cpus=self.free_cpus - shards * needs.cpus,
            free_gpus=self.free_gpus - shards * needs.gpus,
            free_memory=self.free_memory - shards * needs.memory,
            free_resources={**self.free_resources, **taken},
        )

    def __str__(self) -> str:
        if self.is_draining:
            return f"{self.name} (being drained)"
        gpus = f"{self.free_gpus:g} of {counted(self.gpus, 'GPU')}" if self.gpus else "no GPU"
        return f"{self.name} ({gpus}, {self.free_cpus:g} of {counted(self.cpus, 'CPU')})"


def _matches(label: str | None, selector: str) -> bool:
    """Whether a node's label is one that Ray's selector asks for: `a`, `!a`, `in(a,b)` or `!in(a,b)`."""
    wanted = selector.removeprefix("!")
    values = [value.strip() for value in wanted[3:-1].split(",")] if wanted.startswith("in(") else [wanted]
    return (label in values) != selector.startswith("!")


def machines() -> list[Machine]:
    """Return the machines of the cluster to which this process is connected."""
    free = available_resources_per_node()
    draining = state.get_draining_nodes()
    alive = []
    for node in ray.nodes():
        if node["Alive"]:
            address = node["NodeManagerAddress"]
            host = node["NodeManagerHostname"]
            total = node["Resources"]
            node_free = free.get(node["NodeID"], {})
            cpus, gpus, free_cpus, free_gpus = (
                source.get(kind, 0.0) for source in (total, node_free) for kind in ("CPU", "GPU")
            )
            name = address if host == address else f"{host}, {address}"
            machine = Machine(name, cpus, gpus, free_cpus, free_gpus, node["NodeID"], node_free.get("memory", 0.0))
            custom = {kind: node_free.get(kind, 0.0) for kind in total}
            machine = replace(machine, raylet=join_address(address, node["NodeManagerPort"]))
            is_draining = machine.node_id in draining
            alive.append(replace(machine, free_resources=custom, labels=node["Labels"], is_draining=is_draining))
    if not any(0 < machine.free_gpus < machine.gpus for machine in alive):
        return alive
    fractions = _gpu_fractions()
    return [replace(machine, gpu_fractions=tuple(fractions[machine.node_id])) for machine in alive]


def _gpu_fractions() -> defaultdict[str, list[float]]:
    """Return the fractions of GPUs that are reserved on each node. Ray tells only the sum of what is free."""
    fractions = defaultdict[str, list[float]](list)
    for group in placement_group_table().values():
        if group["state"] != "CREATED":
            continue
        for number, bundle in group["bundles"].items():
            if 0 < bundle.get("GPU", 0.0) < 1:
                fractions[group["bundles_to_node_id"][number]].append(bundle["GPU"])
    return fractions


def living_hosts() -> dict[str, str]:
    """Return the id of each living node by its host name."""
    return {node["NodeManagerHostname"]: node["NodeID"] for node in ray.nodes() if node["Alive"]}


def room_for(machines: Iterable[Machine], needs: ShardNeeds) -> int:
    """Return how many participants with these needs fit into what is free."""
    return sum(machine.room_for(needs) for machine in machines)


def describe(machines: Sequence[Machine]) -> str:
    """Return what is free on each machine, those with most GPUs first."""
    ranked = sorted(machines, key=lambda machine: (-machine.gpus, -machine.free_cpus, machine.name))
    text = ", ".join(map(str, ranked[:MAX_LISTED]))
    return f"{text} and {len(ranked) - MAX_LISTED} other machines" if len(ranked) > MAX_LISTED else text


def spread(
    participants: Sequence[tuple[int, ShardNeeds]],
    available: Sequence[Machine],
    placed: Sequence[tuple[str, ShardNeeds]] = (),
) -> list[str]:
    """Return the id of each participant's node; empty for one that has no room, so that Ray may start a node for it.

    Ray would pack them, but those of a stage must not fail together. So each gets a machine without another one of its
    stage, and with few participants for its size.

    Args:
        participants: the stage and the needs of each.
        available: the machines of the cluster. Ray may not have subtracted what `placed` has reserved yet.
        placed: the node and the needs of each other participant.
    """
    load = Counter(node_id for node_id, _ in placed)
    remaining = {}
    for machine in available:
        reserved = sum(needs.shards * needs.cpus for node_id, needs in placed if node_id == machine.node_id)
        remaining[machine.node_id] = replace(machine, free_cpus=min(machine.free_cpus, machine.cpus - reserved))
    replicas_on_node = Counter[tuple[str, int]]()
    chosen = []
    for stage, needs in participants:
        ranks = {
            node_id: (replicas_on_node[node_id, stage], (load[node_id] + 1) / machine.cpus)
            for node_id, machine in remaining.items()
            if machine.room_for(needs) > 0
        }
        best = min(ranks, key=ranks.__getitem__, default="")
        chosen.append(best)
        if best:
            replicas_on_node[best, stage] += 1
            load[best] += 1
            remaining[best] = remaining[best].beside(needs)
    return chosen


class NoRoomError(ConfigError):
    """The cluster has no room for all participants; the message says what they need, and what the machines have."""


def reserve(
    needs: ShardNeeds, selector: Mapping[str, str], resources: Mapping[str, float] | None = None
) -> PlacementGroup:
    """Ask Ray for the room of one participant, on a node that also has these labels and resources."""
    bundles = [{**bundle, **(resources or {})} for bundle in needs.bundles()]
    labels = {**selector, **dict(needs.labels)}
    is_node_chosen = selector.get(NODE_ID, "!")[0] != "!"  # a selector that begins with "!" only excludes nodes
    if is_node_chosen:  # it is among those that a user's selector names, so it may replace that selector
        labels[NODE_ID] = selector[NODE_ID]
    return placement_group(bundles, "STRICT_PACK", bundle_label_selector=[labels] * len(bundles) if labels else None)


@contextlib.contextmanager
def reserved_on(
    nodes: Sequence[str], needs: Sequence[ShardNeeds], timeout_s: float = CHOSEN_NODE_S
) -> Iterator[list[PlacementGroup]]:
    """Reserve room for participants on these nodes until the block ends; yield their groups. Raises NoRoomError."""
    groups = [reserve(need, {NODE_ID: node}) for node, need in zip(nodes, needs, strict=True)]
    try:
        _wait(groups, needs, timeout_s, lambda text: None)
        yield groups
    finally:
        unreserve(groups)


@contextlib.contextmanager
def reserved_nodes(
    needs: Sequence[ShardNeeds],
    timeout_s: float,
    show_phase: Callable[[str], None],
    *,
    here: bool = False,
    apart: Mapping[int, int] | None = None,
    stages: Sequence[int] = (),
    avoid: Collection[str] = (),
    hosts: Sequence[str] = (),
) -> Iterator[list[str]]:
    """Reserve room for participants until the block ends; yield the id of each one's node.

    If they do not fit at once, Ray chooses the nodes, and starts new ones if the cluster can grow. The reservation ends
    with this process, so a driver that is killed leaves nothing behind. A participant that has started reserves its
    room itself.

    The nodes are chosen in one of three ways. With `hosts`, the caller has chosen them. With `stages`, `spread` chooses
    them if all participants fit now. Otherwise Ray does, and only those in `apart` are then placed by `spread`.

    Args:
        needs: of each participant. They may differ.
        timeout_s: how long to wait for room.
        show_phase: displays what is being waited for.
        here: take the node of this process, which has the participants' files and their port.
        apart: an index of `needs` -> its stage, for those that are placed last, by `spread`.
        stages: the stage of each participant, if all are to be placed by `spread`.
        avoid: the ids of nodes that get none.
        hosts: the host name of each participant's node, if the caller has chosen them.

    Raises NoRoomError.
    """
    if hosts:
        ids = living_hosts()
        if lacking := [host for host in hosts if host not in ids]:
            raise NoRoomError(f"The Ray cluster has no node {lacking[0]}.")
        with reserved_on([ids[host] for host in hosts], needs, timeout_s):
            yield [ids[host] for host in hosts]
        return
    available = [machine for machine in machines() if machine.node_id not in avoid]
    chosen = spread(list(zip(stages, needs, strict=True)), available) if stages else [""]
    with contextlib.ExitStack() as reservation:
        if all(chosen):
            try:
                reservation.enter_context(reserved_on(chosen, needs))
            except NoRoomError:
                pass
            else:
                yield chosen
                return
    # Asking for a sliver of a node's own resource `node:<ip>` pins a group to that node.
    this_node = {f"node:{ray.util.get_node_ip_address()}": 0.001} if here and len(available) > 1 else {}
    elsewhere = {NODE_ID: f"!in({','.join(avoid)})"} if avoid else {}
    apart = apart or {}
    groups = {index: reserve(need, elsewhere, this_node) for index, need in enumerate(needs) if index not in apart}
    try:
        _wait(list(groups.values()), [needs[index] for index in groups], timeout_s, show_phase)
        if apart:
            placed = [(_node(group), needs[index]) for index, group in groups.items()]
            chosen = spread([(stage, needs[index]) for index, stage in apart.items()], machines(), placed)
            for index, node_id in zip(apart, chosen, strict=True):
                groups[index] = reserve(needs[index], {NODE_ID: node_id} if node_id else {})
            _wait(list(groups.values()), [needs[index] for index in groups], timeout_s, show_phase)
        yield [_node(groups[index]) for index in range(len(needs))]
    finally:
        unreserve(groups.values())


def unreserve(groups: Iterable[PlacementGroup]) -> None:
    """Remove placement groups, each once Ray is not in the middle of placing it.

    Otherwise Ray may keep its room on that node for good (ray-project/ray#64693). That moment comes just when a driver
    sees a new node, and withdraws its request for one.
    """
    deadline = time.monotonic() + PLACING_S
    for group in groups:
        with contextlib.suppress(ray.exceptions.RayError):
            while _is_being_placed(group) and time.monotonic() < deadline:
                time.sleep(PLACING_POLL_S)
            remove_placement_group(group)


def _is_being_placed(group: PlacementGroup) -> bool:
    table = placement_group_table(group)
    if table["state"] == "PENDING":
        return table["stats"]["scheduling_state"] in ("QUEUED", "SCHEDULING_STARTED")
    return bool(table["state"] == "PREPARED")


def _wait(
    groups: list[PlacementGroup], needs: Sequence[ShardNeeds], timeout_s: float, show_phase: Callable[[str], None]
) -> None:
    """Wait until all groups have room at once. One that had it loses it again if its node dies."""
    deadline = time.monotonic() + timeout_s
    while pending := [group for group in groups if placement_group_table(group)["state"] != "CREATED"]:
        if not pending[0].wait(min(1.0, max(0.1, deadline - time.monotonic()))):
            waiting = [
                str(need)
                for group, need in zip(groups, needs, strict=True)
                if placement_group_table(group)["state"] != "CREATED"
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
