"""What a club does now, and what it waits for. Every part of a member's page takes that from here, so they agree."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from actors.interface.status import MeshStatus, RunPhase
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.start import TO_CONFIRM
from orchestrator.club.folder.stored_state import is_unconfirmed, standing_of
from orchestrator.club.formats.approval import approval_lines
from orchestrator.club.formats.versions import Phase, Version, VersionState
from orchestrator.club.member_page.absences import CUT_OFF
from orchestrator.telemetry.incidents.incident import names
from orchestrator.telemetry.incidents.waiting import needed_people, waiting_for

STARTING = "starting"


class Training(StrEnum):
    """How far the version is that the club has not recorded as finished."""

    NOT_BEGUN = "not begun"
    UNDER_WAY = "training"
    HALTED = "not finished"
    ENDED = "trained"


@dataclass(frozen=True)
class Activity:
    """The state of a club, as one machine knows it."""

    doing: str
    """One or two sentences."""
    waiting: str
    """What is awaited, if anything. It has no full stop."""
    training: Training = Training.NOT_BEGUN
    answers: bool = False
    """Whether the chosen version answers now."""
    needed: str = ""
    """See `who_has_to_be_on`."""
    founding: tuple[str, ...] = ()
    """The list of founders with its code, for as long as one of them may have yet to confirm it."""


def activity_of(
    club: ClubFolder, status: MeshStatus | None, waiting: str, host: str, drafted: Sequence[Version], *, is_brief: bool
) -> Activity:
    """Return that of a club with this host. The other arguments are those of `club_view`. Raises OSError."""
    notice = club.notice
    if drafted or notice.phase is Phase.GATHERING:
        last = (drafted or notice.versions)[-1:]
        purpose = "".join(f" to train version {one.number}" for one in last if one.state is VersionState.TRAINING)
        lack = waiting.removeprefix(f"{host} gathers the members of {notice.run_id}").lstrip(". ")
        return Activity(f"{host} gathers the members{purpose}.", lack)
    if _is_being_founded(club, status):
        return _founding(club, status, waiting)
    is_passing = is_brief and is_changing_runs(status, host)
    waiting = waiting or _waiting_for(status, host, is_passing=is_passing)
    needed = "" if is_passing else who_has_to_be_on(status)
    version = notice.in_training
    is_served = version is None or bool(notice.answering and notice.settings.get("serve.published"))
    answers = is_served and has_met(status)
    answering = f"Version {notice.answering} {'answers' if answers else 'does not answer now'}."
    if version is None:
        return Activity(answering, waiting, answers=answers, needed=needed)
    if is_trained(club, status):
        training, words = Training.ENDED, "is trained"
    elif has_met(status):
        training, words = Training.UNDER_WAY, "is being trained"
    else:
        training, words = Training.HALTED, "is not finished yet"
    doing = f"Version {version.number} {words}." + (f" {answering}" if answers else "")
    return Activity(doing, waiting, training, answers, needed)


def is_trained(club: ClubFolder, status: MeshStatus | None) -> bool:
    """Whether the stored run has made its last step. The club records that only with its next run."""
    if status is not None and status.phase == RunPhase.FINISHED:
        return True
    return standing_of(club.folder, club.folder / club.folder.name, club.notice).has_finished


def who_has_to_be_on(status: MeshStatus | None) -> str:
    """Return one short sentence about the people without whom the model cannot answer, or an empty text."""
    people = [] if status is None else needed_people(status)
    return f"Waiting for {names(people)} to be on." if people else ""


def is_changing_runs(status: MeshStatus | None, host: str) -> bool:
    """Whether a run looks as it does between two versions: the host leaves first, and then all start again."""
    if status is None or status.phase == RunPhase.STARTING:
        return True
    return bool(needed_people(status)) and any(one.name == host and one.state == "left" for one in status.participants)


def has_met(status: MeshStatus | None) -> bool:
    """Whether this machine is in a run that has begun, and lacks nobody."""
    is_under_way = status is not None and status.phase in (RunPhase.TRAINING, RunPhase.SERVING)
    return is_under_way and not who_has_to_be_on(status)


def present_in(status: MeshStatus) -> set[str]:
    """Return the names of the machines that are on."""
    return {one.name for one in status.participants if one.state not in ("dead", "left")}


def _waiting_for(status: MeshStatus | None, host: str, *, is_passing: bool) -> str:
    if status is None or (is_passing and status.phase == RunPhase.STARTING):
        return STARTING
    if is_passing:
        return f"{host}'s machine has left, and may be starting the next run"
    text = waiting_for(status)
    return text.removesuffix(CUT_OFF) if needed_people(status) == [host] else text  # she has the open port


def _is_being_founded(club: ClubFolder, status: MeshStatus | None) -> bool:
    """Whether the first run needs its founders' confirmation, and has not begun."""
    notice = club.notice
    if not (notice.is_first and notice.founders and [one.admission for one in notice.charters] == ["trustees"]):
        return False
    if status is not None and status.phase != RunPhase.STARTING:
        return False
    return not standing_of(club.folder, club.folder / club.folder.name, notice).has_history


def _founding(club: ClubFolder, status: MeshStatus | None, waiting: str) -> Activity:
    """A confirmation is sent to nobody. The others learn of it when that founder's machine joins the run."""
    notice = club.notice
    lines = tuple(approval_lines(notice))
    if is_unconfirmed(club.folder, notice):
        return Activity("Training begins once all founders have confirmed their list.", waiting, founding=lines)
    if waiting == TO_CONFIRM:  # the command has yet to see her answer
        waiting = ""
    known = {club.folder.name, notice.host, *(present_in(status) if status else ())}
    unseen = [one.name for one in notice.founders if one.name not in known]
    if not unseen:
        awaited = waiting or (waiting_for(status) if status else "") or "the machines are starting"
        return Activity("All founders have confirmed their list.", awaited)
    machines = f"the machines of {names(unseen)} have" if unseen[1:] else f"{unseen[0]}'s machine has"
    awaited = waiting or ("a machine joins after its founder has confirmed the list" if status else STARTING)
    return Activity(f"Training begins once {machines} joined.", awaited, founding=lines)
