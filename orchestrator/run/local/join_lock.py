"""Ensures that only one `tessera join` or `host` runs for a participant, and lets other commands find it.

Such a command may wait for hours without a Ray cluster, so `tessera status` cannot ask Ray about it. Instead, it holds
a lock file in the participant's folder, and writes into it why it waits. Machines that share a home folder may not see
each other's locks, so it also keeps a lease (`shared_home.py`).

A participant's folder is named `RUN/PARTICIPANT`. Other commands talk to the running one through marker files there,
such as `LEAVE` and `PAUSE`. The command may replace its own process, and then holds no lock for a moment.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from actors.limits.allowance import DISMISSED, LEAVE, LEFT_FOR_LIMIT, PAUSE, PAUSED
from actors.participant.storage.state_dir import joined_folders
from checkpoint.storage.file_lock import FileLock, is_locked
from orchestrator.config.run_config import ConfigError
from orchestrator.run.local.machine import is_on_network
from orchestrator.run.local.shared_home import LEASE_S, Place, in_turn, is_leased_elsewhere, leased

LOCK = "join.lock"
"""The lock file. It contains the command's process id, a space, and why the command waits; nothing if it works."""
PLACE = "place.lock"
"""The note that says where the command runs, for machines and jobs that share a home folder."""
TURN = "turn.lock"
"""The marker by which commands take turns at acquiring the lock; see `in_turn`."""
FURTHER_SEAT = "-seat"
"""A contributor's folder is `NAME`. If another machine or job is using that, this one takes `NAME-seat` and a
number."""
IN_PART = "restored-in-part.lock"
"""Marks a folder from a damaged backup. Until its command has run, another backup may complete it."""


class TakenElsewhereError(ConfigError):
    """A command of another machine or job has a participant's folder, as when two nodes use one ticket."""


@dataclass(frozen=True)
class RunningJoin:
    """A running `tessera join` or `host`, which either works or waits."""

    folder: Path
    process: str
    why_waiting: str
    """Why the command waits; empty while it works."""
    elsewhere: Place | None = None
    """Where it runs, if that is another machine or job."""

    @property
    def sentence(self) -> str:
        """The sentence that tells the user who has the folder, and why that command waits."""
        machine = "This machine" if self.elsewhere is None else f"The {self.elsewhere}"
        who = f"{machine} is {self.folder.name} in run {self.folder.parent.name} (process {self.process})"
        return f"{who}, and waits: {self.why_waiting}." if self.why_waiting else f"{who}."


def running_join(folder: Path) -> RunningJoin | None:
    """Return the command of a participant's folder, if one runs."""
    if not is_locked(folder / LOCK) and not is_leased_elsewhere(folder / PLACE):
        return None
    process, _, why_waiting = (folder / LOCK).read_text().partition(" ")
    return RunningJoin(folder, process, why_waiting, _other_place(folder))


def why_waiting(folder: Path) -> str:
    """Return what the command that has a folder's lock has noted last. Raises OSError."""
    return (folder / LOCK).read_text().partition(" ")[2]


def _other_place(folder: Path) -> Place | None:
    place = Place.read(folder / PLACE)
    return None if place == Place.here() else place


def own_folders(run_id: str) -> list[Path]:
    """Return the `joined_folders` without those in use on other machines. A login node, which has none, gets all."""
    joins = present_joins(run_id)
    host = Place.here().host
    foreign = {join.folder for join in joins if join.elsewhere is not None and join.elsewhere.host != host}
    if len(foreign) == len(joins):
        return joined_folders(run_id)
    return [folder for folder in joined_folders(run_id) if folder not in foreign]


def waiting_joins(run_id: str) -> list[RunningJoin]:
    """Return the commands that wait to work for a run, or for any run if the id is empty."""
    return [join for join in present_joins(run_id) if join.why_waiting]


def present_joins(run_id: str) -> list[RunningJoin]:
    """Return all running commands of a run, or of any run. One counts as waiting as soon as it is told to pause."""
    joins = []
    for folder in joined_folders(run_id):
        if (join := running_join(folder) or _starting_again(folder)) is not None:
            is_pausing = not join.why_waiting and (folder / PAUSE).exists()
            why = f"{PAUSED}. It first finishes the work that the run needs from it"
            joins.append(replace(join, why_waiting=why) if is_pausing else join)
    return joins


def seat_here(run_id: str, name: str) -> str:
    """Return the name of the folder that a user means. A contributor's name means the seat that this machine has."""
    host = Place.here().host
    for join in present_joins(run_id):
        is_here = join.elsewhere is None or join.elsewhere.host == host
        if is_here and re.fullmatch(rf"{re.escape(name)}({FURTHER_SEAT}\d+)*", join.folder.name):
            return join.folder.name
    return name


def _starting_again(folder: Path) -> RunningJoin | None:
    """Find a command that is replacing its own process, as after a switch or a limit, and so holds no lock."""
    with contextlib.suppress(OSError, ValueError, psutil.Error):
        number = (folder / LOCK).read_text().partition(" ")[0]
        process = psutil.Process(int(number))
        place = Place.read(folder / PLACE)  # a command that ends deletes this note
        is_other_process_here = place is not None and place.host == Place.here().host and process.pid != os.getpid()
        if is_other_process_here and {"join", "host"} & set(process.cmdline()):
            return RunningJoin(folder, number, "", _other_place(folder))
    return None


@contextlib.contextmanager
def only_join(folder: Path, *, by_user: bool = True) -> Iterator[Callable[[str], None]]:
    """Hold the lock of a participant's folder, and yield a function that notes why this command waits.

    `by_user` is False when the command has restarted itself, so that the user's request to leave stays. Raises
    ConfigError if another command has the folder.
    """
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    lock = FileLock(folder / LOCK)

    def note(why_waiting: str) -> None:
        with contextlib.suppress(OSError):  # a full disk is reported by the checks before joining
            lock.write(f"{os.getpid()} {why_waiting}")

    with contextlib.ExitStack() as held:
        with in_turn(folder / TURN):  # so that whoever finds the lock taken also finds the note of its place
            while is_leased_elsewhere(folder / PLACE) or not lock.acquire():
                if (other := running_join(folder)) is not None:  # else another command was only looking at it
                    raise _refusal(other)
            held.callback(lock.release)
            held.enter_context(leased(folder / PLACE))
            old_marks = (LEAVE, LEFT_FOR_LIMIT, DISMISSED, IN_PART) if by_user else (LEFT_FOR_LIMIT, DISMISSED)
            for name in old_marks:
                (folder / name).unlink(missing_ok=True)
            note("")
        yield note


def _refusal(other: RunningJoin) -> ConfigError:
    text = f"{other.sentence} `tessera leave {other.folder.parent.name} {other.folder.name}` ends that command."
    if other.elsewhere is None:
        return ConfigError(text)
    text += " To take part beside it, this one needs a ticket of its own."
    if is_on_network(other.folder):
        text += f" If that machine has died, try again in {LEASE_S:.0f} seconds."
    return TakenElsewhereError(text)
