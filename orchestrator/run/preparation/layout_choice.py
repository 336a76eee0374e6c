"""Chooses the layout of a cluster job that names none: the fewest stages that fit, on as many GPUs as can be used.

A node's GPUs become the data parallel ranks of one participant, as far as the rows of a microbatch divide evenly among
them. The remaining GPUs become replicas, at most one for each microbatch of a step. The batch never changes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from actors.interface.shard_needs import MIN_CPUS, ShardNeeds, counted, gpus_per_shard
from actors.shards.memory_fit import shortage
from orchestrator.config.checks import check, with_model_share
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.unset import RANKS, REPLICAS, ZERO_STAGE
from orchestrator.run.cluster.machines import Machine, room_for
from orchestrator.run.preparation.snapshot_room import without_snapshots
from orchestrator.run.preparation.survey import Survey, placed
from sharding.config import LayoutConfig
from sharding.plan.steering import MODEL_SHARE, SNAPSHOT_INTERVAL

GIB = 1 << 30


def with_layout(config: RunConfig, cluster: Survey) -> tuple[RunConfig, str]:
    """Return the config with the unset parts of its layout, and a sentence that says why they were chosen."""
    kind = config.ray.with_choice_of_nodes(ShardNeeds())
    nodes = [one for one in cluster.machines if one.node_id in cluster.memory and one.room_for(kind)]
    asks_for_gpus = config.local.device == "cuda" or config.ray.accelerator_type or config.ray.gpus_per_shard
    on_gpus = config.local.wants_cards and bool(asks_for_gpus or any(one.gpus for one in nodes))
    if on_gpus:
        nodes = [one for one in nodes if one.room_for(_needs(config, config.local.data_parallel))]
    device = "GPU" if on_gpus else "CPU"
    if not nodes:
        return config, f"No node has room on its {device}s yet, so the layout is the default. Set layout.stages."
    last = config
    lack = ""
    for stages in range(1, config.model.num_layers + 1):
        fewer_lack = lack
        for last in _candidates(config, stages, nodes, on_gpus=on_gpus):
            lack = _lack(last, nodes, cluster)
            if not lack:
                why = f"With {counted(stages - 1, 'stage')}, {fewer_lack}." if fewer_lack else ""
                found = f"The model fits into {counted(stages, 'stage')} on this cluster's {device}s."
                return last, " ".join(filter(None, [found, why, _use(last, nodes) if on_gpus else ""]))
    return last, f"No layout seems to fit this cluster's {device}s."  # the launch says what would help


def _needs(config: RunConfig, ranks: int) -> ShardNeeds:
    local = replace(config.local, data_parallel=ranks)
    gpus = gpus_per_shard(local, config.ray.gpus_per_shard or 1.0)
    return config.ray.with_choice_of_nodes(ShardNeeds(local.world_size, config.ray.cpus_per_shard or MIN_CPUS, gpus))


def _candidates(config: RunConfig, stages: int, nodes: list[Machine], *, on_gpus: bool) -> Iterator[RunConfig]:
    """Yield the valid configs with this many stages, the preferred one first."""
    layout = replace(config.layout, stages=stages)
    if MODEL_SHARE in config.checkpoint.unset:
        layout = replace(layout, max_model_share=LayoutConfig.max_model_share, auto_share=True)
    shapes = _gpu_shapes(config, stages, nodes) if on_gpus else _cpu_shapes(config, stages, nodes)
    for ranks, replicas in shapes:
        zero_stages = [config.local.zero_stage]
        if ZERO_STAGE in config.checkpoint.unset and ranks > 1:
            zero_stages.append(3)
        for zero_stage in zero_stages:
            local = replace(config.local, data_parallel=ranks, zero_stage=zero_stage)
            candidate = replace(config, local=local, layout=replace(layout, replicas=replicas))
            with contextlib.suppress(ConfigError):
                check(candidate)
                yield with_model_share(candidate)


def _gpu_shapes(config: RunConfig, stages: int, nodes: list[Machine]) -> list[tuple[int, int]]:
    """Return pairs of ranks and replicas. Those that use most GPUs come first, and among them those with most ranks."""
    unset = config.checkpoint.unset
    all_ranks = [config.local.data_parallel]
    if RANKS in unset and config.ray.gpus_per_shard in (0, 1):
        rows = config.train.microbatch_size // config.train.rows_together
        largest = int(max(one.free_gpus for one in nodes))
        all_ranks = [ranks for ranks in range(1, largest + 1) if rows % ranks == 0]
    shapes = []
    for ranks in all_ranks:
        room = room_for(nodes, _needs(config, ranks)) // stages
        replicas = _replicas(config, room) if REPLICAS in unset else config.layout.replicas
        # Whoever asks for more replicas than there are GPUs gets shared ones, or waits for further nodes.
        if 0 < replicas <= room or (replicas and ranks == all_ranks[0]):
            shapes.append((ranks, replicas))
    return sorted(shapes, key=lambda shape: (shape[0] * shape[1], shape[0]), reverse=True)


def _cpu_shapes(config: RunConfig, stages: int, nodes: list[Machine]) -> list[tuple[int, int]]:
    """Each node gets a participant. Two replicas share a single one, since each computes with one thread by default."""
    replicas = config.layout.replicas
    if REPLICAS in config.checkpoint.unset:
        replicas = _replicas(config, len(nodes) // stages if len(nodes) > 1 else replicas // stages)
    return [(config.local.data_parallel, replicas)] if replicas else []


def _replicas(config: RunConfig, room: int) -> int:
    """With local steps, the number of replicas changes what the model learns, so it does not grow with the cluster."""
    useful = config.layout.replicas if config.averaging.has_local_steps else config.train.num_microbatches
    return min(room, useful, config.layout.max_replicas or room)


def _lack(config: RunConfig, nodes: list[Machine], cluster: Survey) -> str:
    """Return what is too small for a config's participants; empty if they fit. Unset snapshots give way first."""
    if SNAPSHOT_INTERVAL in config.checkpoint.unset:
        config = without_snapshots(config)
    for node, group in placed(config, nodes):
        if lack := shortage(group, cluster.memory[node]):
            place = "a GPU" if lack.place == "a GPU" else "a node"
            return f"{place} would need {lack.needed / GIB:.1f} GiB, and has {lack.free / GIB:.1f} free"
    return ""


def _use(config: RunConfig, nodes: list[Machine]) -> str:
    """Return how many of the GPUs the run takes, and what keeps it from taking more."""
    layout = config.layout
    needs = _needs(config, config.local.data_parallel)
    free = int(sum(one.free_gpus for one in nodes))
    used = min(free, layout.founders * needs.shards * needs.gpus)
    sentence = f"It takes {used:g} of {counted(free, 'free GPU')}"
    if used < free and layout.replicas >= config.train.num_microbatches:
        return f"{sentence}; more need a larger train.num_microbatches or train.microbatch_size."
    return f"{sentence}."
