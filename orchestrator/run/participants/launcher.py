"""Launches participants: creates their actors, issues their certificates, and exchanges their addresses.

The driver calls `launch` for the first participants of its site, and `create_newcomer` and `start_newcomer` for those
that join later. A site that `starts_all` holds the key of the run's *owner*, and issues the certificates with which
participants authenticate each other. Any other site has *tickets*, which already contain them.
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections import ChainMap
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import ray
from ray.exceptions import ActorDiedError, ActorUnschedulableError, RayActorError
from ray.util import list_named_actors
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from actors.faults.log import FaultLog
from actors.interface.errors import CannotStartError, DiedAtStartError, reason
from actors.interface.packed import Packed
from actors.interface.report_sink import PackedOpener
from actors.interface.role import role_of
from actors.interface.spec import NAMESPACE, ParticipantSpec
from actors.membership.view import Member
from actors.participant.mesh_actor import MeshActor
from actors.participant.storage.state_dir import delete_owner, owner_folder
from actors.run_events.base import RunEvent
from actors.shards.shard_room import HeadStart, ShardOptions
from actors.transport.security.identity import Owner
from orchestrator.artifacts.seals.sealed_run import announce
from orchestrator.config.extension import involves_others, kind_of_run
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.cluster.machines import reserved_nodes
from orchestrator.run.cluster.memory_check import check_memory, with_memory_shares
from orchestrator.run.participants.addresses import check_cluster_addresses
from orchestrator.run.participants.calls import answers_in_time
from orchestrator.run.participants.founding import founding_signature, genesis_of
from orchestrator.run.participants.other_sites import tickets_of
from orchestrator.run.participants.report import ReportOpener
from orchestrator.run.participants.site_shares import cluster_group, held_before, site_note
from orchestrator.run.participants.specs import (
    fault_schedule,
    initial_participants,
    initial_specs,
    launch_names,
    participant_spec,
)
from orchestrator.telemetry.incidents.incident import names
from orchestrator.telemetry.records.genesis import Genesis
from sharding.local_config import LocalConfig

NEWCOMER_ROOM_TIMEOUT_S = 3.0
"""How long a newcomer waits for room in the cluster. With more time, the driver monitors nothing for longer; with less,
Ray may not have found the room yet."""
MAX_BOOTSTRAP_ADDRESSES = 16
"""Addresses that a participant gets to find the mesh. Any one that answers is enough."""
ANSWER_TIMEOUT_S = 180.0
"""The time limit for each step of the launch."""
KERNELS_TIMEOUT_S = 2.0
"""How long a newcomer that is ready to join still waits for compiled kernels. Without them, it compiles itself."""
LOOK_INTERVAL_S = 2.0
"""The seconds between two polls for who has not answered yet."""
GONE_FOR_GOOD = (ActorDiedError, ActorUnschedulableError)
"""Ray does not start such an actor again. ActorUnschedulableError means that the actor's node has died."""
_DIED = (RayActorError, ActorUnschedulableError, DiedAtStartError)


@dataclass(frozen=True, eq=False)
class LaunchedParticipant:
    """A participant that this driver started."""

    spec: ParticipantSpec
    actor: Any
    """The participant's MeshActor."""

    def kill(self) -> None:
        """End its process at once."""
        if ray.is_initialized():  # otherwise this call would start a Ray cluster
            with contextlib.suppress(ray.exceptions.RayError, ValueError):
                ray.kill(self.actor, no_restart=True)


def end_participants(participants: Sequence[LaunchedParticipant], *, quick: bool = False) -> bool:
    """Let participants delete their files and, unless `quick`, release their resources. Then kill them.

    Returns whether each has confirmed that it takes no further part. Otherwise one may live on a node that is cut off.
    """
    if not ray.is_initialized():
        return False
    actors = [participant.actor for participant in participants]
    calls = [actor.remove_files.remote() if quick else actor.end.remote() for actor in actors]
    if calls:  # a job that does not end within 3 s is killed by Ray
        ray.wait(calls, num_returns=len(calls), timeout=1.0 if quick else 5.0)
    are_confirmed = bool(calls) and not quick and _have_returned(calls)
    for participant in participants:
        participant.kill()
    return are_confirmed


def _have_returned(calls: list[Any]) -> bool:
    try:
        ray.get(calls, timeout=0.1)
    except ray.exceptions.RayError:  # also for the timeout
        return False
    return True


def fault_folder(report_folder: str) -> Path:
    """Return the folder in which participants and driver record the injected faults."""
    return Path(report_folder) / "faults"


class RunIdTakenError(ConfigError):
    """Another run has this id, so its files must stay as they are."""


def check_unused(config: RunConfig) -> None:
    """Raise RunIdTakenError if participants of this run are on the Ray cluster, perhaps on other machines.

    With an invitation, another site of the run may use the same cluster, with other participants.
    """
    prefix = f"tessera/{config.run_id}/"
    actors = [actor["name"] for actor in list_named_actors(all_namespaces=True)]
    there = {name.split("/")[3] for name in actors if name.startswith(prefix)}
    if there and config.site.starts_all:
        raise RunIdTakenError(
            f"Run {config.run_id} is already under way on this Ray cluster. Choose another run_id, or stop that run "
            f"with `tessera stop {config.run_id}`."
        )
    if twice := sorted(there & set(config.mesh.participants)):
        raise RunIdTakenError(
            f"{twice[0]} already takes part in run {config.run_id} on this Ray cluster. To start it again, end it with "
            f"`tessera leave {config.run_id} {twice[0]}`."
        )


def launch(
    config: RunConfig,
    report: ReportOpener,
    show_phase: Callable[[str], None],
    started: list[LaunchedParticipant],
    tell: Callable[[RunEvent], None] = lambda event: None,
    *,
    is_supervised: bool = False,
    avoid: Collection[str] = (),
) -> Genesis | None:
    """Start the participants of this site; return the signed record of the run's founders, if known.

    All participants complete each phase before the next begins: reserve nodes, create the actors, `open` (each returns
    its public key), check the memory, `listen` (with its certificate; returns its address), and `start` (with the
    others' addresses). A site with tickets issues no certificates, and takes the addresses from its tickets.

    Args:
        config: of the run.
        report: for participants that lose their driver.
        show_phase: displays what is being done.
        started: each participant is appended once its actor exists, so that the caller can end it after an error.
        tell: called with warnings about the share of the model that this site has held; see `site_shares.py`.
        is_supervised: see `ParticipantSpec.is_supervised`.
        avoid: the ids of nodes that get no participant.

    Raises ConfigError for settings that do not fit the Ray cluster or the invitation.
    """
    starts_all = config.site.starts_all
    if starts_all:
        check_cluster_addresses(config.mesh, [node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]])
    specs = initial_specs(config) if starts_all else tickets_of(config).specs()
    FaultLog(fault_folder(report.folder)).clear()  # of an earlier run with this id
    earlier_holdings = held_before(config, tell)
    specs = [dataclasses.replace(_with_faults(config, report, spec), held_before=earlier_holdings) for spec in specs]
    needs = [spec.needs for spec in specs]
    # Index in `specs` -> stage, for participants that should not share a node with others of their stage. These are an
    # open run's founders that keep a stage's state. In a supervised run, `stages` spreads all participants so.
    apart = {place: spec.stage.index for place, spec in enumerate(specs) if role_of(spec).is_spread_over_nodes}
    timeout_s = config.ray.placement_timeout_s
    stages = [spec.stage.index for spec in specs] if is_supervised else ()
    here_only = kind_of_run(config).stays_on_this_node
    host_of = dict(zip(config.mesh.participants, config.mesh.nodes, strict=False))
    hosts = [host_of[spec.name] for spec in specs] if host_of else ()
    with reserved_nodes(
        needs, timeout_s, show_phase, here=here_only, apart=apart, stages=stages, avoid=avoid, hosts=hosts
    ) as nodes:
        specs = [
            dataclasses.replace(spec, node=node, is_supervised=is_supervised)
            for spec, node in zip(with_memory_shares(specs, nodes), nodes, strict=True)
        ]
        # Create the actors. Each one opens its identity, and returns (peer id, public key, whether it is certified).
        started.extend(map(create_participant, specs))
        actors = [participant.actor for participant in started]
        names = [spec.name for spec in specs]
        calls = [actor.open.remote(new_run=starts_all) for actor in actors]
        opened = answers(names, calls, f"starting {len(specs)} participant{'s' * (len(specs) != 1)}", show_phase)
        calls = [actor.free_memory.remote() for actor in actors]
        free = answers(names, calls, "comparing the free memory with what the model needs", show_phase)
        check_memory(specs, nodes, dict(zip(nodes, free, strict=True)))
        # Certify the participants' keys, and sign the list of founders.
        if starts_all:
            owner = _new_owner(config)
            certificates = [
                (owner.issue(public_key, spec.name, config.run_id, holder=cluster_group(config)), owner.ca_pem)
                for spec, (_, public_key, _) in zip(specs, opened, strict=True)
            ]
            founders = [
                Member(peer, spec.name, spec.stage.index, "") for spec, (peer, _, _) in zip(specs, opened, strict=True)
            ]
            genesis = genesis_of(config, founders, owner.ca_pem, founding_signature(config.run_id, owner, founders))
        else:
            _check_invited(config, specs, [has_certificate for _, _, has_certificate in opened])
            genesis = tickets_of(config).genesis()
            certificates = [(b"", b"")] * len(specs)  # they are in the tickets' folders
        here = {peer: spec.stage.index for spec, (peer, _, _) in zip(specs, opened, strict=True)}
        note = site_note(config, earlier_holdings, here)
        if note and involves_others(config):
            tell(note)
        announce(config, genesis)
        # Let all listen before any starts, so that each can be given the others' addresses.
        calls = [actor.listen.remote(*pair) for actor, pair in zip(actors, certificates, strict=True)]
        addresses = answers(names, calls, "exchanging certificates and addresses", show_phase)
        calls = [actor.listening_at.remote() for actor in actors]
        site_addresses = dict(ChainMap(*answers(names, calls, "exchanging certificates and addresses", show_phase)))
    if not starts_all:
        addresses = tickets_of(config).addresses_to_call()
    calls = [actor.start.remote(addresses[:MAX_BOOTSTRAP_ADDRESSES], site_addresses) for actor in actors]
    answers(names, calls, "connecting the participants", show_phase)
    return genesis


def _check_invited(config: RunConfig, specs: list[ParticipantSpec], certified: list[bool]) -> None:
    """Check that each participant has found its certificate. Raises ConfigError.

    Ray may have started it on another machine than the driver's.
    """
    names = [spec.name for spec, has_certificate in zip(specs, certified, strict=True) if not has_certificate]
    if names:
        raise ConfigError(
            f"mesh.invitation_dir: there is no certificate in {config.site.folder} for {', '.join(names)} on "
            "the machine that Ray has chosen. Copy the invitation to every machine of the Ray cluster, or put it into "
            "a folder that they share."
        )


def create_newcomer(
    config: RunConfig, report: ReportOpener, number: int, *, spare: bool = False
) -> LaunchedParticipant:
    """Create the actor of a participant that joins a running run, without waiting for it. Numbers begin at 1.

    Raises NoRoomError.
    """
    spec = newcomer_spec(config, report, number)
    with reserved_nodes([spec.needs], NEWCOMER_ROOM_TIMEOUT_S, lambda _: None) as [node]:
        return create_participant(dataclasses.replace(spec, spare=spare, node=node))


def newcomer_spec(config: RunConfig, report: ReportOpener, number: int) -> ParticipantSpec:
    """Return the spec of a participant that joins a running run. Numbers begin at 1."""
    name = launch_names(config, config.layout.founders + number)[-1]
    return _with_faults(config, report, participant_spec(config, name, None, number))


def start_newcomer(
    config: RunConfig,
    newcomer: LaunchedParticipant,
    others: Sequence[LaunchedParticipant],
    donors: Sequence[LaunchedParticipant] = (),
) -> None:
    """Give a newcomer its certificate, the addresses of `others`, and the compiled kernels of `donors`.

    The mesh assigns its stage.

    Raises RayError, IdentityError, or ValueError if none of the others answers.
    """
    calls = [participant.actor.address.remote() for participant in others[:MAX_BOOTSTRAP_ADDRESSES]]
    addresses = [address for address in answers_in_time(calls, 5.0) if address]
    if not addresses:
        raise ValueError("no participant answered to tell it the address of the mesh")
    actor = newcomer.actor
    kernels = [donor.actor.compiled_kernels.remote() for donor in donors]
    _, public_key, _ = ray.get(actor.open.remote(new_run=True), timeout=ANSWER_TIMEOUT_S)
    owner = Owner.load(owner_folder(config.run_id))
    certificate = owner.issue(public_key, newcomer.spec.name, config.run_id, holder=cluster_group(config))
    ray.get(actor.listen.remote(certificate, owner.ca_pem), timeout=ANSWER_TIMEOUT_S)
    if donated := answers_in_time(kernels, KERNELS_TIMEOUT_S) if kernels else []:
        ray.get(actor.take_kernels.remote(*donated), timeout=ANSWER_TIMEOUT_S)
    ray.get(actor.start.remote(addresses), timeout=ANSWER_TIMEOUT_S)


def _with_faults(config: RunConfig, report: ReportOpener, spec: ParticipantSpec) -> ParticipantSpec:
    """Add the report and the fault schedule. Any participant may lead a step, or write the report of all faults."""
    spec = dataclasses.replace(spec, sink=report)
    faults = fault_schedule(config)
    if not faults:
        return spec
    places = spec.places or tuple(initial_participants(config))
    return dataclasses.replace(spec, faults=faults, faults_folder=str(fault_folder(report.folder)), places=places)


def create_participant(spec: ParticipantSpec, reservation: PlacementGroup | None = None) -> LaunchedParticipant:
    """Create the participant's MeshActor. Ray restarts it only on the same node, which has its key and its state.

    With the `reservation` of its room, it takes that over and starts its shards at once.
    """
    head_start = None if reservation is None else HeadStart(ShardOptions.of(spec), spec.needs, reservation)
    sink = None if spec.sink is None else PackedOpener(Packed.of(spec.sink))
    packed = Packed.of(dataclasses.replace(spec, sink=sink))
    strategy = NodeAffinitySchedulingStrategy(spec.node, soft=False)
    options = cast(Any, MeshActor).options(
        name=spec.actor_name, namespace=NAMESPACE, lifetime="detached", scheduling_strategy=strategy
    )
    return LaunchedParticipant(spec, options.remote(packed, head_start))


def _new_owner(config: RunConfig) -> Owner:
    """Create the key of the run's owner. It stays on this machine, where `tessera remove-voters` finds it."""
    if not config.checkpoint.is_restart:
        delete_owner(config.run_id)  # of an earlier run: this driver has claimed the run id
    return Owner.load_or_create(owner_folder(config.run_id))


def answers(
    participants: Sequence[str], calls: Sequence[Any], doing: str, show_phase: Callable[[str], None]
) -> list[Any]:
    """Wait for one call to each participant, and show who has not answered yet. Return the answers in order.

    Args:
        participants: names.
        calls: a Ray call to each participant.
        doing: what they are asked to do, for the user.
        show_phase: displays what is being done.

    Raises the error of a participant, DiedAtStartError, or CannotStartError if one does not answer in time.
    """
    show_phase(doing)
    deadline = time.monotonic() + ANSWER_TIMEOUT_S
    while True:
        ready, missing = ray.wait(list(calls), num_returns=len(calls), timeout=LOOK_INTERVAL_S)
        try:
            answered = ray.get(ready)  # raises an error before the others have answered
        except _DIED:
            for call in ready:
                _check_alive(participants[calls.index(call)], call, doing)
            raise
        if not missing:
            return list(answered)
        awaited = names([name for name, call in zip(participants, calls, strict=True) if call in missing])
        if time.monotonic() > deadline:
            raise CannotStartError(
                f"No answer from {awaited} within {ANSWER_TIMEOUT_S:.0f} s while {doing}. The machine may be too busy."
            )
        show_phase(f"{doing}: waiting for {awaited}")


def _check_alive(participant: str, call: Any, doing: str) -> None:
    """Raise DiedAtStartError, which names the participant, if its call has ended with its process."""
    try:
        ray.get(call)
    except _DIED as error:
        cause = f": {reason(error)}" if isinstance(error, RayActorError) and error.actor_init_failed else ""
        raise DiedAtStartError(f"The process of {participant} died while {doing}{cause}") from None


def own_devices(config: RunConfig) -> list[LocalConfig]:
    """Return `local` of each participant that this driver starts at once; none if all have the common one."""
    if not config.local.overrides and kind_of_run(config).has_equal_founders(config):
        return []
    specs = initial_specs(config) if config.site.starts_all else tickets_of(config).specs()
    return [spec.local for spec in specs]
