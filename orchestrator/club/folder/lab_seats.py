"""How a lab's job uses its cards: as the plan of its seat says, unless the lab has chosen otherwise."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from actors.interface.config import MeshConfig
from actors.participant.storage.state_dir import DECLARED_BOX, NOTICE, joined_folders
from actors.shards.memory_fit import FreeMemory, free_memory
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.further_boxes import AWAITS_CUTS, has_one_command, labs_folder
from orchestrator.club.folder.settings import as_noticed
from orchestrator.club.formats.labs import AUTOMATIC, LEAST_MEMORY, LabsPlan, SeatPlan, own_plans
from orchestrator.club.formats.notice import Notice
from orchestrator.club.log.head import stored_head
from orchestrator.config.pretrained import with_known_splits
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.planning.declared import declared_plan
from orchestrator.planning.machines.box import Box
from orchestrator.planning.offers import Cut, DeclaredOffer, Offer, are_labs
from orchestrator.planning.text.labs import gain_lines
from orchestrator.run.doctor.device_proof import DeviceError
from orchestrator.run.local.join_lock import running_join, why_waiting
from orchestrator.slurm.idle_watch import IdleState
from orchestrator.slurm.job import node_count, node_number
from sharding.local_config import SPLITS, LocalConfig
from sharding.plan.splits import DEGREES, MODEL_CHECKS, Degrees, allowed_ranks


def labs_plan(config: RunConfig, offers: Sequence[Offer], cut: Cut) -> LabsPlan | None:
    """Return what a notice says about a cut; None if no machine of it leaves its degrees to the plan."""
    declared = [offer for offer in offers if isinstance(offer, DeclaredOffer)]
    seats = {}
    for offer in offers:
        if offer.name not in cut.stages:
            continue
        if isinstance(offer, DeclaredOffer):
            seats[offer.name] = _declared_seat(config, offer, cut)
        elif offer.name in cut.degrees and offer.degrees is None and are_labs(config, offers):
            seats[offer.name] = SeatPlan(offer.cards, cut.degrees[offer.name])
    if not seats:
        return None
    automatic = tuple(name for name in AUTOMATIC if getattr(config.local, name) == "auto")
    return LabsPlan(seats, automatic, gain=tuple(gain_lines(declared_plan(config, declared, cut))) if declared else ())


def _declared_seat(config: RunConfig, offer: DeclaredOffer, cut: Cut) -> SeatPlan:
    degrees = cut.degrees.get(offer.name) or _best_degrees(config, offer.ranks, Degrees())
    if degrees is None:
        raise ConfigError(
            f"The degrees that {offer.name} has chosen do not fit its {offer.ranks.cards} ranks, this model and "
            f"train.microbatch_size={config.train.microbatch_size}. It can declare others."
        )
    return seat_plan(offer, degrees)


def seat_plan(offer: DeclaredOffer, degrees: Degrees) -> SeatPlan:
    """Return the plan of a stage on a declared box."""
    is_known = offer.on_gpu and math.isfinite(offer.machine.memory)
    card_bytes = int(offer.machine.memory / offer.ranks.cards) if is_known else 0
    return SeatPlan(offer.ranks.cards, degrees, offer.on_gpu, card_bytes, cores=offer.cores)


def _best_degrees(config: RunConfig, box: Box, planned: Degrees) -> Degrees | None:
    """Return the degrees that use most of a box's cards, and of those the nearest to the planned ones."""

    def merit(degrees: Degrees) -> tuple[int, bool, bool, bool]:
        return (
            degrees.cards,
            degrees.offload == planned.offload,
            all(getattr(degrees, name) == getattr(planned, name) for name in MODEL_CHECKS),
            degrees.zero_stage == planned.zero_stage,
        )

    choices = box.choices(config.model, config.train.microbatch_size, config.train.rows_together)
    return max(choices, key=merit, default=None)


def chosen_degrees(given: Collection[str]) -> tuple[str, ...]:
    """Return the names of the degrees among the keys of a lab's own settings."""
    return tuple(name for name in DEGREES if f"local.{name}" in given)


def seated(
    config: RunConfig, notice: Notice, name: str, given: Collection[str], measure: Callable[[], FreeMemory]
) -> RunConfig:
    """Return a member's config with the degrees for its seat. Raises ConfigError if this machine does not fit that.

    Args:
        config: with all that the notice decides.
        notice: of the run. A member for which it has no plan keeps its degrees.
        name: of the member's participant.
        given: the keys of the settings that the member has chosen.
        measure: returns the free memory of this machine's cards.
    """
    if notice.labs is None:
        return config
    config = replace(config, mesh=replace(config.mesh, labs=True))
    seat = notice.labs.seats.get(name)
    if seat is None:
        return config
    local = config.local
    chosen = chosen_degrees(given)
    if not seat.on_gpu and "local.device" not in given:
        local = replace(local, device="cpu")
    if _has_several_nodes(notice.labs.seats, name):  # `with_own_seats` finds a node for each
        cards = seat.cards
    elif seat.on_gpu and local.wants_cards:
        has_own_ranks = any(name in chosen for name in SPLITS)
        needed = local.world_size if has_own_ranks else seat.degrees.cards
        cards = _usable_cards(config, seat, name, needed, measure(), local)
    else:
        cards = max(seat.cards, local.world_size)

    degrees: Degrees | None = seat.degrees
    if notice.serves:  # one card may be too small for a stage that ZeRO has spread over all
        ranks = max(allowed_ranks(config.model, "tensor_parallel", cards))
        if "tensor_parallel" in chosen:
            ranks = local.tensor_parallel
        degrees = Degrees(tensor_parallel=ranks)
    elif cards != seat.cards or any(getattr(local, one) != getattr(seat.degrees, one) for one in chosen):
        degrees = _best_degrees(config, Box(cards, math.inf).keeping(Degrees.of(local), chosen), seat.degrees)
    if degrees is None:
        own = " ".join(f"local.{one}={getattr(local, one)}" for one in chosen)
        raise ConfigError(f"{own} cannot split this model over {cards} GPUs. Leave it out to use the plan's degrees.")
    if "local.threads" not in given:  # the ranks share the cores
        local = replace(local, threads=max(1, local.threads * local.world_size // degrees.cards))
    return with_known_splits(replace(config, local=degrees.applied_to(local)))


def with_seat_devices(
    own: RunConfig, folder: Path, given: Collection[str], measure: Callable[[], FreeMemory]
) -> RunConfig:
    """Return a lab's settings with the devices of its largest seat in any cut, for the check before it is present.

    The arguments are those of `seated`. A lab that knows no seat yet keeps its settings. Raises ConfigError if a job
    does not fit one of its approved cuts, since the others would otherwise switch to that in vain.
    """
    club = ClubFolder.at(folder)
    if club is None or club.notice.labs is None:
        return own
    plan = _newest_plan(folder, club.notice.labs)
    all_seats = (plan.seats, *(cut.seats for cut in plan.cuts))
    seats = [seats[folder.name] for seats in all_seats if folder.name in seats]
    if not seats and (folder / AWAITS_CUTS).exists():  # its seats come while its job runs
        seats = [SeatPlan(1, Degrees())]
    if not seats or not own.local.wants_cards:
        return own
    seat = max(seats, key=lambda seat: seat.degrees.cards)
    if not seat.on_gpu:
        return own if "local.device" in given else replace(own, local=replace(own.local, device="cpu"))
    free = measure()
    chosen = chosen_degrees(given)
    has_own_ranks = any(name in chosen for name in SPLITS)
    here = [cut[folder.name] for cut in all_seats if folder.name in cut and not _has_several_nodes(cut, folder.name)]
    if here and plan.cuts and club.notice.in_training is not None:
        largest = max(here, key=lambda seat: seat.degrees.cards)
        needed = own.local.world_size if has_own_ranks else largest.degrees.cards
        _usable_cards(as_noticed(RunConfig(), club.notice), largest, folder.name, needed, free, own.local)
    if {"tensor_parallel", "data_parallel"}.issubset(chosen) or not free.gpus:
        return own
    cards = len(free.gpus)  # `seated` uses all that the job has
    offload = own.local.offload if "offload" in chosen else seat.degrees.offload
    threads = max(1, own.local.threads * own.local.world_size // cards)
    local = replace(own.local.unsplit(cards), offload=offload, threads=threads)
    return replace(own, local=local)


def _newest_plan(folder: Path, noticed: LabsPlan) -> LabsPlan:
    head = stored_head(folder)
    return (head.state.labs if head is not None else None) or noticed


def job_size_warning(club: ClubFolder, nodes: int) -> str:
    """Return what is wrong with a job of this many nodes, if anything. With cuts, `placement` refuses too few."""
    assert club.notice.labs is not None
    lab = labs_folder(club.folder).name
    plan = _newest_plan(club.folder, club.notice.labs)
    needed = max(map(len, plan.nodes_of(lab)))
    if 0 < needed < nodes:
        return f"This job has {nodes} nodes, but {lab} has stages on only {needed}, so --nodes={needed} is enough."
    if nodes < needed and not plan.cuts:
        return (
            f"This job has {nodes} of the {needed} nodes on which {lab} has stages. Unless another job has the rest, "
            f"submit it with --nodes={needed}."
        )
    return ""


def is_spare_node(run_id: str) -> bool:
    """Whether this node of a job comes after those on which its lab has stages. Raises ValueError, OSError."""
    folders = joined_folders(run_id) if node_number() else []
    if len(set(map(labs_folder, folders))) != 1:
        return False
    stages = 0
    for folder in folders:
        club = ClubFolder.at(folder)
        if club is None and (folder / DECLARED_BOX).exists():  # the founding has left this box out
            continue
        if club is None or club.notice.labs is None or folder.name not in club.notice.labs.seats:
            return False  # a machine that has come later may run here
        stages = max(stages, len(own_plans(club.notice.labs.seats, labs_folder(folder).name)))
    return 0 < stages <= node_number()


def _has_several_nodes(seats: Mapping[str, SeatPlan], lab: str) -> bool:
    return any(seat.node for seat in own_plans(seats, lab).values())


def _usable_cards(
    config: RunConfig, seat: SeatPlan, name: str, needed: int, free: FreeMemory, local: LocalConfig
) -> int:
    """Return how many cards the job has. Raises ConfigError if they are too few or too small."""
    if len(free.gpus) < needed:
        raise (DeviceError if node_count() > 1 else ConfigError)(  # Slurm may choose or order its nodes otherwise
            f"The seat {name} needs {needed} {'GPU' if needed == 1 else 'GPUs'}, but this machine has "
            f"{len(free.gpus)}: run this command in a job with --gpus-per-node={needed}."
            + _with_fewer(config, seat, free)
        )
    least = min(free.gpus)
    if least < LEAST_MEMORY * seat.card_bytes and not local.ignore_memory_estimate:
        raise DeviceError(  # another process may fill it, so a job tries again, and then other nodes
            f"The seat {name} was cut for GPUs with {seat.card_bytes / 2**30:.0f} GiB, but one here has only "
            f"{least / 2**30:.0f} GiB free: ask for the GPUs that you have declared, and end other programs on them."
        )
    return len(free.gpus)


def _with_fewer(config: RunConfig, seat: SeatPlan, free: FreeMemory) -> str:
    """Return the settings with which a job can use the cards that it has, as a further sentence, if there are any."""
    degrees = _best_degrees(config, Box(len(free.gpus), math.inf), seat.degrees) if free.gpus else None
    if degrees is None:
        return ""
    names = ["tensor_parallel", "data_parallel"]
    names += [name for name in SPLITS if name not in names and getattr(degrees, name) > 1]
    settings = " ".join(f"local.{name}={getattr(degrees, name)}" for name in names)
    return f" Or add {settings} to it, which is slower, and works if the stage fits into fewer GPUs."


def degrees_text(degrees: Degrees) -> str:
    """Return degrees as the settings that give them."""
    plain = Degrees()
    differing = [name for name in DEGREES if getattr(degrees, name) != getattr(plain, name)]
    return " ".join(f"local.{name}={str(getattr(degrees, name)).lower()}" for name in differing)


def idle_before_run(folder: Path, own: MeshConfig) -> IdleState:
    """Return what a job knows while its command has no participant. Raises ValueError, OSError."""
    club = ClubFolder.at(folder)
    shared = club.notice.settings if club is not None else {}
    mesh = replace(
        own,
        idle_limit_s=own.idle_limit_s or shared.get("mesh.idle_limit_s", 0.0),
        common_start_s=shared.get("mesh.common_start_s", own.common_start_s),
    )
    return IdleState(mesh, why_waiting(folder), has_stepped=False)


def declared_boxes() -> list[Path]:
    """Return the folders of the boxes that this home folder has declared, apart from a host's own."""
    return [folder for folder in joined_folders("") if (folder / DECLARED_BOX).exists()]


def free_seat(folders: Sequence[Path], measure: Callable[[], FreeMemory] = free_memory) -> Path | None:
    """Return the folder of the box that this job takes; None unless these are the boxes of one lab.

    Raises ConfigError for a damaged folder, and if the lab has yet to approve. Its job would only leave cards idle.
    """
    if len({folder.parent for folder in folders}) != 1:
        return None
    if all(map(has_one_command, folders)) and len(set(map(labs_folder, folders))) == 1:
        return min(folders)
    if all((folder / DECLARED_BOX).exists() and not (folder / NOTICE).exists() for folder in folders):
        run_id = folders[0].parent.name
        raise ConfigError(
            f"This lab has approved no founding that gives {folders[0].name} a stage. Run `tessera join --approve "
            f"{run_id}.founding` when the host has sent that file, and then submit the job."
        )
    if len(folders) == 1:
        return folders[0]
    seats = {}
    for folder in folders:
        club = ClubFolder.at(folder)
        if club is not None and club.notice.labs is not None and folder.name in club.notice.labs.seats:
            seats[folder] = club.notice.labs.seats[folder.name]
    if not seats:
        return None
    gpus = measure().gpus if any(seat.on_gpu for seat in seats.values()) else ()

    def suits(seat: SeatPlan) -> tuple[bool, int]:
        """The largest seat that fits leaves the smaller ones to smaller nodes."""
        return seat.fits(gpus), seat.cards * max(1, seat.card_bytes) * seat.on_gpu

    # The nodes of one job start at the same moment, so each begins to look at another place.
    ordered = list(seats)
    first = node_number() % len(ordered)
    ordered = ordered[first:] + ordered[:first]
    return max(ordered, key=lambda folder: (running_join(folder) is None, *suits(seats[folder])))
