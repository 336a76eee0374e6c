"""Measures the free memory and disk of the nodes on which a run will train, before the launch.

From the resulting `Survey`, the driver chooses what the config leaves unset: the layout, the dtypes, and whether there
is room for snapshots (`unset_choices.py`).
"""

from __future__ import annotations

import os
import shutil
from collections import defaultdict
from dataclasses import dataclass, field, replace

from actors.interface.spec import ParticipantSpec, stage_bytes
from actors.participant.storage.state_dir import state_folder
from actors.shards.memory_fit import FreeMemory, free_memory
from actors.steps.shared.save_costs import SMALL_STATE_BYTES
from orchestrator.config.run_config import SLURM, RunConfig
from orchestrator.config.unset import STAGES
from orchestrator.run.cluster.connection import connect_driver, disconnect
from orchestrator.run.cluster.machines import Machine, machines, spread
from orchestrator.run.cluster.memory_check import recomputing
from orchestrator.run.cluster.shard_resources import choose_resources
from orchestrator.run.ending.interrupts import handlers_kept
from orchestrator.run.local.local_cluster import gpu_count
from orchestrator.run.local.running_clusters import is_local_cluster
from orchestrator.run.mirror.disks import NodeDisk, results
from orchestrator.run.participants.specs import participant_spec
from sharding.limits import allowed_cores
from sharding.plan.partition import whole_stage
from sharding.plan.steering import SNAPSHOT_INTERVAL

ANSWER_S = 30.0
"""The time that nodes have to report their memory. A node that takes longer does not count for the layout."""


@dataclass(frozen=True)
class Survey:
    """The nodes of a cluster."""

    machines: list[Machine]
    memory: dict[str, FreeMemory]
    """The free memory of those that were asked and have answered, by their `node_id`."""
    disk: dict[str, int] = field(default_factory=dict)
    """The free bytes where each of those would keep snapshots."""


def survey(config: RunConfig, *, starts_cluster: bool) -> Survey:
    """Return the nodes of the run's cluster, to which this connects for a moment. Raises ClusterUnreachableError.

    If the driver `starts_cluster` itself, its machine stands for all of them.
    """
    if starts_cluster or is_local_cluster(config.ray.address or os.environ.get("RAY_ADDRESS", "")):
        spans_job = config.ray.address == SLURM or bool(config.mesh.nodes)
        return _like_this_machine(int(os.environ.get("SLURM_JOB_NUM_NODES", 1)) if spans_job else 1)
    with handlers_kept():
        connect_driver(config, None)
    try:
        nodes = machines()
        needs_all = STAGES in config.checkpoint.unset or has_large_snapshots(config)
        asked = [node.node_id for node in nodes if node.gpus or (node.cpus and needs_all)]
        free = results({node: NodeDisk(node).submit(free_room) for node in asked}, ANSWER_S)
    finally:
        disconnect()
    return _survey(nodes, free)


def _survey(nodes: list[Machine], free: dict[str, tuple[FreeMemory, int]]) -> Survey:
    memory = {node: memory for node, (memory, _) in free.items()}
    return Survey(nodes, memory, {node: disk for node, (_, disk) in free.items()})


def free_room() -> tuple[FreeMemory, int]:
    """Return this node's free memory, and the free bytes on the disk of its participants' folders."""
    folder = state_folder()
    return free_memory(), shutil.disk_usage(next(path for path in (folder, *folder.parents) if path.exists())).free


def has_large_snapshots(config: RunConfig) -> bool:
    """Whether the run has snapshots that its user has not asked for, and that could fill a node."""
    is_unset = SNAPSHOT_INTERVAL in config.checkpoint.unset
    return is_unset and stage_bytes(config.model, whole_stage(config.model)) > SMALL_STATE_BYTES


def placed(config: RunConfig, nodes: list[Machine]) -> list[tuple[str, list[ParticipantSpec]]]:
    """Return the id of each node with the first participants that it would get, without their overrides.

    A launch recomputes activations by itself if that is needed, so these specs do, too. A participant that has to wait
    for a node is assumed to get one like the first.
    """
    layout = config.layout
    local = replace(recomputing(config.local), overrides=[])
    first = participant_spec(choose_resources(replace(config, local=local), layout.founders, nodes), "", 0, 0)
    specs = [spec for spec in map(first.serving, range(layout.stages)) for _ in range(layout.replicas)]
    groups = defaultdict(list)
    for spec, node in zip(specs, spread([(spec.stage.index, spec.needs) for spec in specs], nodes), strict=True):
        groups[node].append(spec)
    waiting = groups.pop("", [])
    return [*groups.items(), *((nodes[0].node_id, [spec]) for spec in waiting)]


def _like_this_machine(nodes: int) -> Survey:
    free, disk = free_room()
    cpus = float(allowed_cores())
    gpus = 0.0 if os.environ.get("CUDA_VISIBLE_DEVICES") == "" else float(gpu_count() or len(free.gpus))
    copies = [Machine("this machine", cpus, gpus, cpus, gpus, str(number)) for number in range(nodes)]
    return _survey(copies, {node.node_id: (free, disk) for node in copies})
