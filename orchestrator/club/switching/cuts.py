"""Reads the cuts that a notice has, and gives a lab the participants of its stages in one of them."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from actors.club.decision_archive import PENDING, publish
from actors.interface.listen_address import NOWHERE
from actors.interface.spec import STATES
from actors.membership.view import Member
from actors.nat.tunnel.relay_pass import RelayPass
from actors.participant.storage.state_dir import KEPT
from checkpoint import mailbox
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import ascii_name
from checkpoint.kept import WISHES
from checkpoint.sealing.format.charter import Charter
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.states.snapshot_folder import delete_snapshots_from
from checkpoint.storage.store import Store
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.further_boxes import AWAITS_CUTS
from orchestrator.club.folder.settings import KEEPERS, kept_url
from orchestrator.club.folder.state_disk import place_further_state
from orchestrator.club.formats.charters import install_succession, trustee_name
from orchestrator.club.formats.labs import LabsPlan, SeatPlan, SignedCut, own_plans
from orchestrator.club.formats.notice import Notice
from orchestrator.club.log.changes import CutAnew
from orchestrator.club.log.head import stored_head
from orchestrator.club.switching.job_nodes import Node, placement
from orchestrator.club.switching.rule import CutSpeed
from orchestrator.config.pretrained import with_known_splits
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.lab_jobs import SHIPPED_NOTICE_S, notice_for
from orchestrator.trustees.members import FURTHER_MACHINE
from sharding.local_config import DeviceKind, LocalOverride


def has_cuts(notice: Notice) -> bool:
    """Whether the host has signed a notice with a cut for each majority."""
    return notice.labs is not None and bool(notice.labs.cuts)


def approved_plan(club: ClubFolder) -> LabsPlan | None:
    """Return the cuts between which a club's training switches; None if it has one cut, or does not train."""
    head = stored_head(club.folder)
    plan = head.state.labs if head is not None else club.notice.labs
    if plan is None or club.notice.in_training is None:
        return None
    return plan if plan.cuts or (club.folder / AWAITS_CUTS).exists() else None


def labs_of(run: SignedCut | Notice) -> frozenset[str]:
    """Return the names of the labs that have a stage in a cut, or in the run of a notice."""
    return frozenset(FURTHER_MACHINE.sub("", founder.name) for founder in run.founders)


def job_notice_s(notice: Notice) -> int:
    """Return how long before its time limit a lab's job is signalled, if it was submitted as the founding says."""
    cuts = notice.labs.cuts if notice.labs is not None else ()
    return max(SHIPPED_NOTICE_S, notice_for(max((cut.save_s for cut in cuts), default=0.0)))


def own_seats(notice: Notice, lab: str) -> list[Member]:
    """Return a lab's participants in the run of a notice. The first one has the lab's name."""
    own = (founder for founder in notice.founders if FURTHER_MACHINE.sub("", founder.name) == lab)
    return sorted(own, key=lambda founder: founder.name)


def is_possible(cut: SignedCut, charter: Charter) -> bool:
    """Whether a cut's labs are all still members, and enough of the trustees to open the checkpoints of their run."""
    are_members = all(charter.seat(founder.peer_id) is not None for founder in cut.founders)
    return are_members and len(labs_of(cut)) >= max(charter.threshold, charter.quorum)


def can_serve(cut: SignedCut) -> bool:
    """Whether each lab of a cut has one stage. Only a training starts the further stages of a lab."""
    return len(labs_of(cut)) == len(cut.founders)


def why_unserved(plan: LabsPlan | None, host: str) -> str:
    """Return why a club with cuts can never serve its model; an empty text if it can, or has only one cut."""
    if plan is None or not plan.cuts or any(host in labs_of(cut) and can_serve(cut) for cut in plan.cuts):
        return ""
    return (
        f"This club cannot serve its model, since no cut with {host} has only one stage for each lab. "
        "`tessera export` writes a model that `tessera serve` takes."
    )


def can_load(cut: SignedCut, club: ClubFolder, manifest: Manifest, charters: Sequence[Charter]) -> bool:
    """Whether a cut's labs are sure to have all files of a checkpoint, and enough of its keys. Raises CheckpointError.

    Any majority has, unless labs have come or gone since it was written.
    """
    labs = labs_of(cut)
    terms = load_keys(Store.open(club.url), manifest).terms
    trustees = {trustee_name(charters, key) for key in terms.trustees}
    known = {ascii_name(seat.name): FURTHER_MACHINE.sub("", seat.name) for one in charters for seat in one.seats}
    # Each writer of a sealed part has added a random word to its name.
    signed = (part.writer.rpartition("-")[0] for stage in manifest.stages for part in stage.parts)
    writers = {known.get(name, name) for name in signed}
    keepers: int = club.notice.settings["checkpoint.keepers"]
    if manifest.id.timeline < club.notice.first_timeline:  # an earlier run may have made fewer copies
        keepers = min(keepers, KEEPERS)
    return len(labs & trustees) >= terms.threshold and len(writers - labs) < keepers


def cut_speeds(plan: LabsPlan, notice: Notice, may_begin: Callable[[SignedCut], bool]) -> tuple[list[CutSpeed], int]:
    """Return what `SwitchRule` needs of each cut, and the number of the notice's. That may no longer be approved."""
    speeds = [CutSpeed(labs_of(cut), cut.step_s if may_begin(cut) else math.inf) for cut in plan.cuts]
    layers = tuple(notice.settings.get("layout.layers_per_stage", ()))
    for number, cut in enumerate(plan.cuts):
        if (cut.founding, cut.layers_per_stage) == (notice.founding, layers):
            return speeds, number
    return [*speeds, CutSpeed(labs_of(notice), math.inf)], len(speeds)


def with_later_rules(config: RunConfig, later: CutAnew) -> RunConfig:
    """Return a config with what the trustees have changed when they cut their training anew."""
    layout = replace(config.layout, majority_cuts=True, max_model_share=later.limit)
    return replace(config, layout=layout, checkpoint=replace(config.checkpoint, keepers=later.keepers))


def with_layout(config: RunConfig, cut: SignedCut) -> RunConfig:
    """Return a config with the stages of a cut."""
    layers = list(cut.layers_per_stage)
    return replace(config, layout=replace(config.layout, stages=len(layers), layers_per_stage=layers))


def prepare_seats(folder: Path, notice: Notice) -> None:
    """Make a lab's folder ready for its stages in the run of a notice. Raises OSError, ValueError."""
    store = Store.open(str(folder / KEPT))
    store.delete(path for path in store.files(WISHES) if path.startswith(mailbox.ASKING))  # those of ended processes
    for seat in own_seats(notice, folder.name)[1:]:
        participant = folder / seat.name
        install_succession(participant, notice.charters)
        RelayPass.parse(notice.relay_pass).save(participant)
        place_further_state(folder, seat.name)


def publish_decisions(folder: Path) -> None:
    """Put the last decisions of a lab's ended participants into its store, for the reports of all. Raises OSError."""
    store = Store.open(kept_url(folder))
    for pending in folder.glob(f"*/{PENDING}"):
        publish(pending.parent, store)


def delete_earlier_snapshots(folder: Path) -> None:
    """Delete the snapshots of a lab's participants, whose run is closed. Raises OSError."""
    for states in folder.glob(f"*/{STATES}"):
        delete_snapshots_from(states, 0)


def seats_on_nodes(run: SignedCut | Notice, lab: str) -> dict[str, SeatPlan]:
    """Return a lab's seats in a cut or a run if each has a node of its own; none if one node has all its stages."""
    if isinstance(run, SignedCut):
        seats = own_plans(run.seats, lab)
    else:
        seats = own_plans(run.labs.seats, lab) if run.labs is not None else {}
        if len(seats) > 1 and not run.settings.get("layout.majority_cuts"):  # it was founded with one cut
            return seats
    return seats if any(seat.node for seat in seats.values()) else {}


def with_own_seats(config: RunConfig, notice: Notice, lab: str, nodes: Sequence[Node] = ()) -> RunConfig:
    """Return a lab's config with a participant for each of its stages. Raises ConfigError unless the job's nodes fit.

    Stages on one node share its cards and its cores.
    """
    assert notice.labs is not None
    seats = own_plans(notice.labs.seats, lab)
    mesh = replace(config.mesh, participants=[seat.name for seat in own_seats(notice, lab)], hands_over=True)
    if len(seats) <= 1:
        return replace(config, mesh=mesh)
    hosts = placement(apart, nodes, config.local) if (apart := seats_on_nodes(notice, lab)) else {}
    if hosts:
        mesh = replace(mesh, nodes=[hosts[name] for name in mesh.participants])
        if mesh.has_ticket and hosts[lab] != nodes[0].host:  # only the command's node was found reachable
            mesh = replace(mesh, advertise=NOWHERE)
    cores = config.local.threads * config.local.world_size
    ranks = sum(seat.degrees.cards for seat in seats.values())
    further = []
    for name, seat in seats.items():
        threads = max(1, cores // (seat.degrees.cards if hosts else ranks))
        if name == lab:
            local = replace(seat.degrees.applied_to(config.local), threads=threads)
        else:
            device: DeviceKind | None = "cpu" if seats[lab].on_gpu and not seat.on_gpu else None
            further.append(LocalOverride(who=name, threads=threads, device=device, **vars(seat.degrees)))
    local = replace(local, overrides=[*local.overrides, *further])
    return with_known_splits(replace(config, mesh=mesh, local=local))
