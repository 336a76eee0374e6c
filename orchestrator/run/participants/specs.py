"""Derives from the run config a *spec* for each participant: all that its MeshActor needs in order to start.

A spec has the participant's name, stage and resources, and the settings with its own overrides applied. `launcher.py`
creates the actors from them. This module also parses the faults and the churn that a simulation schedules.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from actors.interface.direct_links import has_direct_links
from actors.interface.fault_schedule import Fault, parse_all
from actors.interface.listen_address import NOWHERE, ListenAddress
from actors.interface.overrides import HOLDERS
from actors.interface.role import Role, founding_role
from actors.interface.shard_needs import MIN_CPUS, ShardNeeds, gpus_per_shard
from actors.interface.spec import ParticipantSections, ParticipantSpec
from orchestrator.config.loading import as_yaml, config_hash
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.scenarios.churn import ChurnAction, ChurnEvent, parse_schedule
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.source import tokens_opener
from orchestrator.run.participants.addresses import cluster_address
from orchestrator.run.participants.names import participant_names
from sharding.plan.partition import partition, unassigned_stage


def launch_names(config: RunConfig, count: int) -> list[str]:
    """Return the names of a launch's first participants, and then of its newcomers. A restart has other ones."""
    restart = f" {config.checkpoint.first_timeline}" if config.checkpoint.is_restart else ""
    return participant_names(config.run_id + restart, count)


def initial_participants(config: RunConfig) -> list[tuple[str, int, int]]:
    """Return (name, stage, replica) of the participants that a run begins with, unless it uses invitations.

    *Holders* are the founders of an open run that keep a stage's state on CPUs. They come last, and their numbers
    follow those of their stage's replicas.
    """
    layout = config.layout
    names = launch_names(config, layout.founders)
    places = [(stage, replica) for stage in range(layout.stages) for replica in range(layout.replicas)]
    for stage in range(layout.stages):
        places += [(stage, layout.replicas + number) for number in range(layout.holders_of(stage))]
    return [(name, stage, replica) for name, (stage, replica) in zip(names, places, strict=True)]


def fault_schedule(config: RunConfig) -> tuple[Fault, ...]:
    """Return the faults to inject. Raises ConfigError for one that can never happen."""
    if config.faults and not config.site.starts_all:
        raise ConfigError("faults: faults can only be injected into a simulation, not with mesh.invitation_dir.")
    try:
        return parse_all(config.faults, initial_participants(config), config.total_steps)
    except ValueError as error:
        raise ConfigError(f"faults: {error}") from None


def churn_schedule(config: RunConfig) -> list[ChurnEvent]:
    """Return the scheduled joins and leaves, spares included. Raises ConfigError for one that can never happen."""
    if config.churn and not config.site.starts_all:
        raise ConfigError("churn: only a simulation can schedule joins and leaves, not a run with mesh.invitation_dir.")
    spares = config.layout.spares * config.layout.stages if config.site.starts_all else 0
    first = ["join spare at step 1"] * spares
    try:
        return parse_schedule([*first, *config.churn], initial_participants(config), config.total_steps)
    except ValueError as error:
        raise ConfigError(f"churn: {error}") from None


def check_overrides(config: RunConfig, names: Collection[str]) -> None:
    """Raise ConfigError for an entry of emulate.overrides or local.overrides that is for no participant.

    Args:
        config: of the run.
        names: of all participants, also of those that join later.
    """
    layout = config.layout
    stages = [f"stage-{stage}" for stage in range(layout.stages)]
    replicas = [
        f"stage-{stage}/{replica}"
        for stage in range(layout.stages)
        for replica in range(layout.replicas + layout.holders_of(stage) + layout.spares)
    ]
    targets = [
        (f"emulate.overrides[{number}]", override.who) for number, override in enumerate(config.emulate.overrides)
    ]
    targets += [(f"local.overrides[{number}]", override.who) for number, override in enumerate(config.local.overrides)]
    for key, who in targets:
        if who not in {*names, *stages, *replicas, HOLDERS}:
            raise ConfigError(
                f"{key}.who={who} is no participant of this run. Use a name, a stage "
                f"from stage-0 to {stages[-1]}, or a replica from stage-0/0 to {replicas[-1]}."
            )


def participants_here(config: RunConfig) -> int:
    """Return how many participants this driver starts, with those that join later."""
    if not config.site.starts_all:
        return len(set(config.mesh.participants)) or config.layout.founders
    joins = sum(event.action is ChurnAction.JOIN for event in churn_schedule(config))
    return len(initial_participants(config)) + joins


def initial_specs(config: RunConfig) -> list[ParticipantSpec]:
    """Return the specs of the participants that a run begins with, unless it uses invitations."""
    return [participant_spec(config, *participant) for participant in initial_participants(config)]


def participant_spec(
    config: RunConfig,
    name: str,
    stage: int | None,
    replica: int,
    folder: str = "",
    address: ListenAddress | None = None,
) -> ParticipantSpec:
    """Return the spec of one participant.

    Args:
        config: of the run.
        name: of the participant.
        stage: None for one that joins later: the mesh assigns its stage.
        replica: number among the participants of its stage; of a newcomer, its number among all newcomers.
        folder: with its identity; empty for a new one.
        address: None for the hosts of the config and any free port.
    """
    stages = config.layout.stages
    layers = config.layout.layers_per_stage
    part = unassigned_stage(stages) if stage is None else partition(config.model, stages, layers)[stage]
    is_founder = stage is not None and (config.site.starts_all or config.site.is_invited)
    role = founding_role(config.layout, part.index, replica) if is_founder else Role()
    local = role.settings(config.local, name, part.index, replica)
    gpus = gpus_per_shard(local, config.ray.gpus_per_shard)
    emulate = role.settings(config.emulate, name, part.index, replica)
    mesh = replace(config.mesh, direct_links=has_direct_links(config))  # a participant sees only its own overrides
    if config.site.contacts and address is not None and name in config.site.names[1:]:
        # A site that finds the others through `mesh.contacts` has one port, so only one participant is advertised.
        address = ListenAddress(address.host, advertised_host=NOWHERE)
        mesh = replace(mesh, has_ticket=True)
    sections = ParticipantSections.taken_from(config, local=local, emulate=emulate, mesh=mesh)
    needs = config.ray.with_choice_of_nodes(ShardNeeds(local.world_size, config.ray.cpus_per_shard or MIN_CPUS, gpus))
    needs = role.needs(needs, ParticipantSections(**sections), part, config.local, config.ray.gpus_per_shard)
    return ParticipantSpec(
        **sections,
        run_id=config.run_id,
        name=name,
        replica=replica,
        stage=part,
        spare=role.begins_as_spare,
        address=address or cluster_address(config.mesh),
        folder=folder,
        config_hash=config_hash(config),
        fingerprint=config.data.fingerprint,
        tokens=tokens_opener(
            config.data,
            config.train,
            FirstSample(config.checkpoint.first_commit, config.checkpoint.first_sample, config.checkpoint.held_out),
        ),
        needs=needs,
        profile_steps=tuple(config.telemetry.profile_steps),
        config_text=as_yaml(config),
        shareable_config_text=as_yaml(config, for_sharing=True),
    )
