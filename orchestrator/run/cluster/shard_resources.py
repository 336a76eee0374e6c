"""Chooses the CPUs and GPUs that Ray reserves for each shard, where the config leaves it open.

The driver calls `share_cluster` before it starts participants. If the cluster has too few GPUs or CPUs, shards get
fractions of them, so that all fit. Ray counts resources in steps of 0.0001, so fractions are rounded to that.
"""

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
        report_event: called with each warning.
        own: the cluster was started for this run.
        devices: the `local` settings of those participants that may differ from `config.local`.
    """
    available = machines()
    if config.mesh.profile == "local" and not own and (len(available) > 1 or config.grows):
        config = dataclasses.replace(config, mesh=dataclasses.replace(config.mesh, profile="lan"))
    chosen = choose_resources(config, participants, available, devices)
    is_scarce = chosen.ray.gpus_per_shard < 1 and any(machine.gpus for machine in available)
    wants_gpus = any(local.wants_cards for local in _everybody(config, participants, devices))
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
        devices: the `local` settings of those participants that may differ from `config.local`.
    """
    everybody = _everybody(config, participants, devices)
    kind = config.ray.with_choice_of_nodes(ShardNeeds())
    is_one_machine = len(available) == 1 and available[0].cpus > 0
    available = [machine for machine in available if machine.has_kind_of(kind)]
    run_kind = kind_of_run(config)
    if config.grows and config.site.starts_all and run_kind.has_equal_founders(config):
        return _for_growth(config, everybody, available, is_one_machine=is_one_machine and bool(available))
    if config.ray.gpus_per_shard:
        gpus = config.ray.gpus_per_shard
    elif config.ray.accelerator_type and not available:  # no node with that accelerator is there yet
        gpus = 1.0
    else:
        gpus = _gpus(everybody, available)
    wanted = 1.0 if gpus else float(config.local.threads)
    everybody = [run_kind.as_cpu_claim(config, local, gpus) for local in everybody]
    cpus = config.ray.cpus_per_shard or _cpus(wanted, gpus, everybody, available)
    return dataclasses.replace(config, ray=dataclasses.replace(config.ray, cpus_per_shard=cpus, gpus_per_shard=gpus))


def _for_growth(
    config: RunConfig, everybody: Sequence[LocalConfig], available: Sequence[Machine], *, is_one_machine: bool
) -> RunConfig:
    """Choose the resources for a run that grows: whole devices, or it would fill its first node with all replicas.

    On a single machine, such as a laptop, no others will come. The first participants then share what there is.
    """
    ray = config.ray
    has_gpus = bool(ray.accelerator_type) or any(machine.gpus for machine in available)
    uses_gpus = any(local.device == "cuda" or (has_gpus and local.wants_cards) for local in everybody)
    gpus = ray.gpus_per_shard or (_gpus(everybody, available) if is_one_machine else float(uses_gpus))
    cpus = 1.0 if gpus else float(config.local.threads)
    if is_one_machine:
        shards = sum(local.world_size for local in everybody)
        cpus = min(cpus, math.floor(10_000 * available[0].cpus / shards) / 10_000)
    cpus = ray.cpus_per_shard or cpus
    is_default = ray.placement_timeout_s == RayConfig.placement_timeout_s
    timeout_s = GROWING_TIMEOUT_S if is_default else ray.placement_timeout_s
    ray = dataclasses.replace(ray, cpus_per_shard=cpus, gpus_per_shard=gpus, placement_timeout_s=timeout_s)
    return dataclasses.replace(config, ray=ray)


def _everybody(config: RunConfig, participants: int, devices: Sequence[LocalConfig]) -> list[LocalConfig]:
    """Return the `local` settings of each participant: `devices`, and `config.local` for the rest."""
    return [*devices, *[config.local] * (participants - len(devices))]


def _gpus(everybody: Sequence[LocalConfig], available: Sequence[Machine]) -> float:
    """Return the GPUs per shard: 1 if enough are free, else the largest equal fraction with which all fit.

    If none fits, return 0 to compute on CPUs, or 1 if all that want GPUs insist on `cuda`.
    """
    wanting = [local for local in everybody if local.wants_cards]
    if not wanting:
        return 0.0
    for sharing in range(1, MAX_SHARDS_PER_GPU + 1):
        gpus = math.floor(10_000 / sharing) / 10_000  # Ray counts in steps of 0.0001
        if _all_fit(wanting, MIN_CPUS, gpus, available):
            return gpus
    return float(all(local.device == "cuda" for local in wanting))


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
    kinds = Counter(ShardNeeds(local.world_size, cpus, gpus_per_shard(local, gpus)) for local in everybody)
    left = list(available)
    for needs in sorted(kinds, key=lambda kind: (kind.shards * kind.gpus, kind.shards), reverse=True):
        for number, machine in enumerate(left):
            placed = min(kinds[needs], machine.room_for(needs))
            kinds[needs] -= placed
            left[number] = machine.beside(needs, placed)
    return not kinds.total()
