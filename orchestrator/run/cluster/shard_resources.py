"""Chooses the CPUs and GPUs that Ray reserves for each shard, where the config leaves it open."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Callable, Sequence

from actors.interface.shard_needs import MIN_CPUS, ShardNeeds, gpus_per_shard
from actors.run_events.base import RunEvent
from actors.run_events.driver import CoresShared, GpusShared
from orchestrator.config.extension import kind_of_run
from orchestrator.config.run_config import RayConfig, RunConfig
from orchestrator.run.cluster.machines import Machine, machines
from sharding.local_config import LocalConfig

MAX_SHARDS_PER_GPU = 16
"""If more would have to share a GPU, they compute on CPUs. With a higher limit, the only GPU of a large cluster gets
all of them; with a lower one, small simulations do not use the GPU at home."""


OWN_CLUSTER_TIMEOUT_S = 10.0
"""How long participants wait for room in a cluster that was started for them. Nobody else uses it, and it does not
grow; only Ray may be slow."""
GROWING_TIMEOUT_S = 86_400.0
"""How long a run that grows waits for its first nodes. An autoscaler may need hours to get spot instances."""


def share_cluster(
    config: RunConfig,
    participants: int,
    report_event: Callable[[RunEvent], None],
    *,
    own: bool = False,
    devices: Sequence[LocalConfig] = (),
) -> RunConfig:
    """Return the config with the resources of each shard, and report it if GPUs or cores are scarce.

    Args:
        config: of the run.
        participants: how many will share the cluster.
        report_event: takes the report.
        own: the cluster was started for this run.
        devices: of those participants that may have others than `config.local`.
    """
    available = machines()
    if config.mesh.profile == "local" and not own and (len(available) > 1 or config.grows):
        config = dataclasses.replace(config, mesh=dataclasses.replace(config.mesh, profile="lan"))
    chosen = choose_resources(config, participants, available, devices)
    is_scarce = chosen.ray.gpus_per_shard < 1 and any(machine.gpus for machine in available)
    wants_gpus = any(one.wants_cards for one in _everybody(config, participants, devices))
    if is_scarce and wants_gpus and not config.ray.gpus_per_shard:
        report_event(GpusShared(chosen.ray.gpus_per_shard))
    cores = round(sum(machine.free_cpus for machine in available))
    if own and config.site.starts_all and participants > cores and not chosen.ray.gpus_per_shard:
        report_event(CoresShared(participants, cores))
    if own:
        chosen = dataclasses.replace(
            chosen, ray=dataclasses.replace(chosen.ray, placement_timeout_s=OWN_CLUSTER_TIMEOUT_S)
        )
    return chosen


def choose_resources(
    config: RunConfig, participants: int, available: Sequence[Machine], devices: Sequence[LocalConfig] = ()
) -> RunConfig:
    """Return the config with the resources of each shard.

    Args:
        config: of the run.
        participants: how many will share the machines.
        available: machines of the cluster.
        devices: of those participants that may have others than `config.local`.
    """
    everybody = _everybody(config, participants, devices)
    kind = config.ray.with_choice_of_nodes(ShardNeeds())
    is_one_machine = len(available) == 1 and available[0].cpus > 0
    available = [machine for machine in available if machine.has_kind_of(kind)]
    run_kind = kind_of_run(config)
    if config.grows and config.site.starts_all and run_kind.has_equal_founders(config):
        return _for_growth(config, everybody, available, is_one_machine=is_one_machine and bool(available))
    gpus = config.ray.gpus_per_shard or (1.0 if config.ray.accelerator_type and not available else 0.0)
    gpus = gpus or _gpus(everybody, available)
    wanted = 1.0 if gpus else float(config.local.threads)
    everybody = [run_kind.as_cpu_claim(config, local, gpus) for local in everybody]
    cpus = config.ray.cpus_per_shard or _cpus(wanted, gpus, everybody, available)
    return dataclasses.replace(config, ray=dataclasses.replace(config.ray, cpus_per_shard=cpus, gpus_per_shard=gpus))


def _for_growth(
    config: RunConfig, everybody: Sequence[LocalConfig], available: Sequence[Machine], *, is_one_machine: bool
) -> RunConfig:
    """A run that grows waits for whole devices, or it would fill its first node with all its replicas.

    On a single machine, such as a laptop, no others will come. The first participants then share what there is.
    """
    ray = config.ray
    has_gpus = bool(ray.accelerator_type) or any(machine.gpus for machine in available)
    uses_gpus = any(one.device == "cuda" or (has_gpus and one.wants_cards) for one in everybody)
    gpus = ray.gpus_per_shard or (_gpus(everybody, available) if is_one_machine else float(uses_gpus))
    cpus = 1.0 if gpus else float(config.local.threads)
    if is_one_machine:
        shards = sum(one.world_size for one in everybody)
        cpus = min(cpus, math.floor(10_000 * available[0].cpus / shards) / 10_000)
    cpus = ray.cpus_per_shard or cpus
    is_default = ray.placement_timeout_s == RayConfig.placement_timeout_s
    timeout_s = GROWING_TIMEOUT_S if is_default else ray.placement_timeout_s
    ray = dataclasses.replace(ray, cpus_per_shard=cpus, gpus_per_shard=gpus, placement_timeout_s=timeout_s)
    return dataclasses.replace(config, ray=ray)


def _everybody(config: RunConfig, participants: int, devices: Sequence[LocalConfig]) -> list[LocalConfig]:
    return [*devices, *[config.local] * (participants - len(devices))]


def _gpus(everybody: Sequence[LocalConfig], available: Sequence[Machine]) -> float:
    """Return 1 if enough GPUs are free, else an equal part of them. Without any: 0, or 1 if all ask for GPUs."""
    wanting = [one for one in everybody if one.wants_cards]
    if not wanting:
        return 0.0
    for sharing in range(1, MAX_SHARDS_PER_GPU + 1):
        gpus = math.floor(10_000 / sharing) / 10_000  # Ray counts in steps of 0.0001
        if _all_fit(wanting, MIN_CPUS, gpus, available):
            return gpus
    return float(all(one.device == "cuda" for one in wanting))


def _cpus(wanted: float, gpus: float, everybody: Sequence[LocalConfig], available: Sequence[Machine]) -> float:
    """Return `wanted`, or less if all participants together would take more than half of the free CPUs.

    Processes can share CPUs. If a run took all of them, Ray would let the next one wait.
    """
    halves = [dataclasses.replace(machine, free_cpus=machine.free_cpus / 2) for machine in available]
    cpus = wanted
    while cpus >= MIN_CPUS:
        if _all_fit(everybody, cpus, gpus, halves):
            return cpus
        cpus = round(cpus / 2, 4)
    return wanted


def _all_fit(everybody: Sequence[LocalConfig], cpus: float, gpus: float, available: Sequence[Machine]) -> bool:
    """Whether there is room for all, if those that need most GPUs are placed first."""
    kinds = Counter(ShardNeeds(one.world_size, cpus, gpus_per_shard(one, gpus)) for one in everybody)
    left = list(available)
    for needs in sorted(kinds, key=lambda one: (one.shards * one.gpus, one.shards), reverse=True):
        for number, machine in enumerate(left):
            placed = min(kinds[needs], machine.room_for(needs))
            kinds[needs] -= placed
            left[number] = machine.beside(needs, placed)
    return not kinds.total()
