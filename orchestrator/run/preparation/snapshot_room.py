"""Leaves out the snapshots that a user has not asked for, if they would crowd a node's disk or memory.

By default each participant saves its stage to its node's disk every few steps. For a large model that can take more
room than a node has, so the driver checks before the launch, and says what doing without them costs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from actors.interface.shard_needs import ShardNeeds
from actors.interface.spec import ParticipantSpec
from actors.shards.memory_fit import shortage
from checkpoint.states.snapshot_folder import MAX_SNAPSHOTS
from checkpoint.storage.urls import local_path
from orchestrator.config.run_config import RunConfig
from orchestrator.run.preparation.survey import Survey, has_large_snapshots, placed
from sharding.plan.partition import trained_parameters
from sharding.plan.steering import MODEL_SHARE

BYTES_PER_PARAMETER = 12
"""A snapshot has the fp32 weight and two moments of each trained parameter."""
SNAPSHOTS_AT_ONCE = MAX_SNAPSHOTS + 1
"""The oldest snapshot is deleted only once a new one is complete. A node that keeps copies for others has as many: two
commits of its own stage, and two of another."""
DISK_SHARE = 0.5
"""The share of a disk's free room that snapshots may take. The nodes also keep checkpoints, which need as much."""
SHARE_WITH_BUCKET = 0.85
"""The share that snapshots may take if the checkpoints go to a bucket. The rest is for caches and logs."""
COST_OF_A_LOSS = "A stage that loses its last replica then costs all steps since the newest checkpoint."


def without_snapshots(config: RunConfig) -> RunConfig:
    """Return the config of the same run without snapshots."""
    return replace(config, train=replace(config.train, local_snapshot_interval=0))


def with_room_for_snapshots(config: RunConfig, cluster: Survey, say: Callable[[str], None]) -> RunConfig:
    """Return the config without snapshots if any node lacks room for them. They help only if all stages have one."""
    kind = config.ray.with_choice_of_nodes(ShardNeeds())
    nodes = [node for node in cluster.machines if node.node_id in cluster.disk and node.has_kind_of(kind)]
    if not (nodes and has_large_snapshots(config)):
        return config
    plain = without_snapshots(config)
    for node, group in placed(config, nodes):
        if why := _lack(group, [replace(spec, train=plain.train) for spec in group], cluster, node):
            say(
                f"This run writes no snapshots, because {why}. {COST_OF_A_LOSS} "
                "train.local_snapshot_interval asks for them."
            )
            return plain
    return config


def tell_of_missing_copies(config: RunConfig, say: Callable[[str], None]) -> None:
    """Say so if the limit on a participant's share keeps the nodes of a cluster from copying their snapshots."""
    layout = config.layout
    is_limited = layout.stages > 1 and layout.max_model_share < 1 and MODEL_SHARE not in config.checkpoint.unset
    if is_limited and config.train.local_snapshot_interval and not config.checkpoint.is_sealed:
        say(
            f"With {MODEL_SHARE}={layout.max_model_share:g}, no node keeps the snapshots of another stage. "
            f"{COST_OF_A_LOSS} {MODEL_SHARE}=1 allows those copies."
        )


def _lack(group: Sequence[ParticipantSpec], plain: Sequence[ParticipantSpec], cluster: Survey, node: str) -> str:
    """Return why a node has no room for its participants' snapshots, or "". `plain` are their specs without any."""
    parameters = sum(trained_parameters(spec.model, spec.stage) for spec in group)
    needed = SNAPSHOTS_AT_ONCE * BYTES_PER_PARAMETER * parameters
    url = group[0].checkpoint.url
    share = SHARE_WITH_BUCKET if url and local_path(url) is None else DISK_SHARE
    if needed > share * cluster.disk[node]:
        return f"they would take {needed / 1e9:.0f} GB of a disk that has {cluster.disk[node] / 1e9:.0f} GB free"
    if shortage(group, cluster.memory[node]) and not shortage(plain, cluster.memory[node]):
        return "a node has too little memory for their copies"
    return ""
