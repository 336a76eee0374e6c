"""`tessera stop` among labs with several cuts: the host's signed word travels with the log's mail, not within a run.

So it needs no job of the host, and the relay holds it for labs that are away. It ends each job that had first begun
before it, also after a requeue. Jobs that begin later continue the training.
"""

from __future__ import annotations

import contextlib
import json
import math
from pathlib import Path

from actors.participant.storage.state_dir import DECLARED_BOX, mail_folder
from checkpoint import mailbox
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.store import Store
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.start import printable
from orchestrator.club.folder.stored_state import standing_of
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.head import stored_head
from orchestrator.club.log.messages import Inbox, Stopped, post
from orchestrator.club.network.asking import Network
from orchestrator.club.network.relay_mail import exchange_at_relays
from orchestrator.club.switching.cuts import approved_plan
from orchestrator.config.run_config import ConfigError
from orchestrator.run.local.shared_home import Place

FETCH_S = 30.0
"""The time between two looks into the relay's mail. The word often comes sooner, from another lab."""
_FIRST_START = "first-start.lock"
"""The note with a lab's newest job, and the Unix time of its first start."""
_STOPPED_AT = "stopped-at.lock"
"""The note with the place of the command that a stop has ended."""


def stops_by_mail(club: ClubFolder) -> bool:
    """Whether a club's training is stopped in this way. Before its log has begun, all labs are in the host's run."""
    if approved_plan(club) is None or stored_head(club.folder) is None:
        return False
    return not standing_of(club.folder, club.folder / club.folder.name, club.notice).has_finished


def post_stop(club: ClubFolder, now: float) -> None:
    """Put the host's word into its own mail. Raises ConfigError at another lab, and OSError."""
    club_log = ClubLog(club.folder, club.state())
    state = club_log.state
    if state.charter.host != club.folder.name:
        run_id = club.notice.run_id
        raise ConfigError(
            f"Only the host, {state.charter.host}, can stop {run_id}, which it does from its login node. The trustees "
            f"end the training without it by `tessera set {run_id} train.steps=+1`."
        )
    word = Stopped.of(club_log.identity, state.club, now, state.entry + mailbox.LIFETIME)
    post(Store.open(str(mail_folder(club.folder))), word)


def note_first_start(folder: Path, place: Place, now: float) -> None:
    """Store when a job has begun, unless it has been requeued. Without a scheduler, each command counts as a job.

    So does one that is typed in an allocation in which a stop has ended the command before.
    """
    with contextlib.suppress(OSError, ValueError):  # without the note, any stop ends the job
        club = ClubFolder.at(folder)
        is_lab = (folder / DECLARED_BOX).exists() if club is None else club.notice.labs is not None
        stopped = Place.read(folder / _STOPPED_AT)
        is_typed_again = stopped is not None and (stopped.job, stopped.requeues) == (place.job, place.requeues)
        if not is_lab or (place.job and _first_start(folder)[0] == place.job and not is_typed_again):
            return
        since = max(now, _newest_stop(folder, Inbox()))  # the host's clock may be ahead
        with atomic_write(folder / _FIRST_START) as file:
            file.write(json.dumps([place.job, since]).encode())
        (folder / _STOPPED_AT).unlink(missing_ok=True)


def note_stopped(folder: Path, place: Place) -> None:
    """Store that a stop ends the command at a place."""
    with contextlib.suppress(OSError):  # without the note, only another job continues the training
        place.write(folder / _STOPPED_AT)


class StopWatch:
    """Finds out whether the host has stopped a lab's newest job.

    Args:
        folder: the lab's.
        network: reaches the relay; None to read only the mail that is here.
    """

    def __init__(self, folder: Path, network: Network | None = None) -> None:
        self._folder = folder
        self._network = network
        self._inbox = Inbox()
        self._fetched_at = -math.inf

    def sentence(self, now: float) -> str:
        """Return what the lab's user is told; empty if there is no such stop. Raises ValueError, OSError."""
        if self._network is not None and abs(now - self._fetched_at) >= FETCH_S:
            self._fetched_at = now
            with contextlib.suppress(OSError, ValueError):  # a full disk must not end the lab's job
                if (club := ClubFolder.at(self._folder)) is not None:
                    exchange_at_relays(club, self._network)
        at = _newest_stop(self._folder, self._inbox)
        if at == -math.inf or at <= _first_start(self._folder)[1] or (head := stored_head(self._folder)) is None:
            return ""
        return printable(f"{head.state.charter.host} has stopped the training. The same commands continue it.")


def _newest_stop(folder: Path, inbox: Inbox) -> float:
    """Return the Unix time of the newest word that the present host has signed."""
    store = Store.open(str(mail_folder(folder)))
    paths = [path for path in mailbox.listed(store, mailbox.LOG) if f"-{Stopped.kind}-" in path]
    if not paths or (head := stored_head(folder)) is None:
        return -math.inf
    charter = head.state.charter
    hosts = {seat.key for seat in charter.seats if seat.name == charter.host}
    words = (word for word in inbox.messages(store, paths) if isinstance(word, Stopped))
    return max((word.at for word in words if word.machine in hosts and word.is_for(head.state.club)), default=-math.inf)


def _first_start(folder: Path) -> tuple[str, float]:
    with contextlib.suppress(OSError, ValueError, TypeError):
        job, since = json.loads((folder / _FIRST_START).read_bytes())
        return str(job), float(since)
    return "", -math.inf
