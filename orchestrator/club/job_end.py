"""How a lab's job learns that the training is over, and how it remembers that it waits for the next one.

A lab whose job was queued at the last step finds nobody who could tell it. So the others leave word at the relay.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from actors.participant.storage.state_dir import kept_stores, mail_folder
from checkpoint import mailbox
from checkpoint.format.names import CheckpointId
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.store import Store
from orchestrator.artifacts.export.places import find_checkpoint
from orchestrator.club.duties import Duties
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.stored_state import mark_finished, standing_of
from orchestrator.club.formats.notice import Notice
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.messages import Finished, Inbox, post
from orchestrator.club.log.state import ClubState
from orchestrator.club.network.relay_mail import exchange_at_relays
from orchestrator.club.switching.last_labs import check_has_end, missed_end
from orchestrator.club.system import System
from orchestrator.run.local.join_lock import running_join

NOTHING_LEFT = (
    "The training has finished, so this job has nothing left to do. For 1,000 further steps, the host submits its job "
    "with `host --continue train.steps=1000`, and the other labs theirs with `join --continue`."
)
REMOVED_JOB = "The trustees have removed this member from the club, so this job has nothing left to do."
WITNESSES = 2
"""So many other labs have to report the end, since no member may end a run alone."""
_CONTINUES = "continues.lock"
"""The note with the job that waits for the run after a finished training, and the number of that training's notice."""


def nothing_left(folder: Path) -> str:
    """Return the last words of a job that finds the training finished. Raises ValueError, OSError."""
    club = ClubFolder.at(folder)
    elsewhere = "" if club is None else missed_end(club)
    return f"{NOTHING_LEFT} {elsewhere}".strip()


def tell_of_end(folder: Path, notice: Notice, system: System) -> None:
    """Leave word for absent labs that this machine has seen the run of a notice end."""
    with contextlib.suppress(ValueError, OSError):  # without it, their jobs wait as for any absent lab
        if notice.labs is not None and (club := ClubFolder.at(folder)) is not None:
            club_log = ClubLog(folder, club.state())
            state = club_log.state
            word = Finished.of(club_log.identity, state.club, notice.first_timeline, state.entry + mailbox.LIFETIME)
            post(Store.open(str(mail_folder(folder))), word)
            exchange_at_relays(club, system.network)


def fetch_held_mail(folder: Path, system: System) -> None:
    """Take what the relay holds for a lab: votes from login nodes, and word that the training has ended."""
    with contextlib.suppress(ValueError, OSError):  # the command itself says what is wrong with its folder
        club = ClubFolder.at(folder)
        if club is None or club.notice.labs is None or not exchange_at_relays(club, system.network):
            return
        Duties(folder, lambda line: None, None, system.clock, system.network).exchange([])
        if is_end_in_mail(folder, state := club.state(), Inbox()):
            mark_finished(folder, state.notice)


def is_end_in_mail(folder: Path, state: ClubState, inbox: Inbox) -> bool:
    """Whether enough labs have left word that the training has ended with the run of a state. Raises OSError."""
    store = Store.open(str(mail_folder(folder)))
    paths = [path for path in mailbox.listed(store, mailbox.LOG) if f"-{Finished.kind}-" in path]
    labs = {seat.key: seat.person for seat in state.charter.seats}
    words = (word for word in inbox.messages(store, paths) if isinstance(word, Finished) and word.machine in labs)
    return (
        len({labs[word.machine] for word in words if word.is_for(state.club, state.notice.first_timeline)}) >= WITNESSES
    )


def check_newest_is_final(place: str, system: System) -> None:
    """Raise ConfigError if a place names a club whose training has ended without this lab. No job need have told it."""
    club = _club_at(place) if place else None
    if club is None or club.notice.in_training is None:
        return
    if running_join(club.folder) is None:
        fetch_held_mail(club.folder, system)
    check_has_end(ClubFolder.at(club.folder) or club)


def _club_at(place: str) -> ClubFolder | None:
    """Return the club whose newest checkpoint a place means: by its name, its report's folder or its store."""
    if not Path(place).exists():
        return ClubFolder.find(place)
    if CheckpointId.parse(Path(place).name) is not None or not kept_stores(""):
        return None
    with contextlib.suppress(ValueError, OSError):  # the command itself says what is wrong with the place
        store = Path(find_checkpoint(place).url).resolve()
        return ClubFolder.at(store.parent) if store in map(Path.resolve, kept_stores("")) else None
    return None


def begin_guests_job(folder: Path, system: System, *, continues: bool) -> None:
    """Fetch the held mail. At its first start, a job with `--continue` notes which run it is for.

    That is the next one only if the lab knew the training that has ended. Otherwise the job is for the run that is
    under way, or that the others have trained while it was queued.
    """
    before = ClubFolder.at(folder) if continues else None
    fetch_held_mail(folder, system)
    job = system.place.job
    if before is None or not job or _continuation(folder)[:1] == [job]:
        return
    notice = (ClubFolder.at(folder) or before).notice
    is_for_next = notice.run == before.notice.run and standing_of(folder, folder / folder.name, notice).has_finished
    note_continuation(folder, job, notice if is_for_next else None)


def note_continuation(folder: Path, job: str, notice: Notice | None) -> None:
    """Store that a job waits for the run after a notice's, also when it is requeued; with None, for no further one."""
    # On a full disk, the job ends after a requeue, and says how to continue.
    with contextlib.suppress(OSError), atomic_write(folder / _CONTINUES) as file:
        file.write(f"{job}\n{notice.number if notice else ''}".encode())


def awaits_continuation(folder: Path, job: str, notice: Notice) -> bool:
    """Whether a job waits for the run after a notice's."""
    return _continuation(folder) == [job, str(notice.number)]


def _continuation(folder: Path) -> list[str]:
    with contextlib.suppress(OSError, ValueError):
        return (folder / _CONTINUES).read_text().splitlines()
    return []
