"""The one `tessera join` or `host` of a participant, as other commands find it. It has no Ray while it waits."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from actors.limits.allowance import DISMISSED, LEAVE, LEFT_FOR_LIMIT, PAUSE, PAUSED
from actors.participant.storage.state_dir import joined_folder as joined_folder
from actors.participant.storage.state_dir import joined_folders as joined_folders
from checkpoint.storage.file_lock import FileLock
from orchestrator.config.run_config import ConfigError
from orchestrator.run.local.run_claim import is_locked

LOCK = "join.lock"
"""The lock file. It contains the id of the process, and after a space why it waits."""
IN_PART = "restored-in-part.lock"
"""Marks a folder from a damaged backup. Until its command has run, another backup may complete it."""


@dataclass(frozen=True)
class RunningJoin:
    """A command that works or waits."""

    folder: Path
    process: str
    why_waiting: str
    """Why the command waits; empty while it works."""

    @property
    def sentence(self) -> str:
        """Say what it does."""
        who = f"This machine is {self.folder.name} in run {self.folder.parent.name} (process {self.process})"
        return f"{who}, and waits: {self.why_waiting}." if self.why_waiting else f"{who}."


def running_join(folder: Path) -> RunningJoin | None:
    """Return the command of a participant's folder, if one runs."""
    if not is_locked(folder / LOCK):
        return None
    process, _, why_waiting = (folder / LOCK).read_text().partition(" ")
    return RunningJoin(folder, process, why_waiting)


def waiting_joins(run_id: str) -> list[RunningJoin]:
    """Return the commands that wait to work for a run, or for any run if the id is empty."""
    return [one for one in present_joins(run_id) if one.why_waiting]


def present_joins(run_id: str) -> list[RunningJoin]:
    """Return all commands of a run, or of any run. A pause counts from `tessera pause` on."""
    found = []
    for folder in joined_folders(run_id):
        if (one := running_join(folder) or _starting_again(folder)) is not None:
            is_pausing = not one.why_waiting and (folder / PAUSE).exists()
            why = f"{PAUSED}. It first finishes the work that the run needs from it"
            found.append(replace(one, why_waiting=why) if is_pausing else one)
    return found


def _starting_again(folder: Path) -> RunningJoin | None:
    """Return a command that has left the run for a limit and replaces its process, which has no lock meanwhile."""
    with contextlib.suppress(OSError, ValueError, psutil.Error):
        process = (folder / LOCK).read_text().partition(" ")[0]
        if (folder / LEFT_FOR_LIMIT).exists() and {"join", "host"} & set(psutil.Process(int(process)).cmdline()):
            return RunningJoin(folder, process, "")
    return None


@contextlib.contextmanager
def only_join(folder: Path, *, by_user: bool = True) -> Iterator[Callable[[str], None]]:
    """Be the command of a participant; yield a function that notes why it waits. Raises ConfigError if another runs."""
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    lock = FileLock(folder / LOCK)
    while not lock.acquire():  # another command may only be looking at it
        if (other := running_join(folder)) is not None:
            raise ConfigError(f"{other.sentence} `tessera leave {folder.parent.name} {folder.name}` ends that command.")

    def note(why_waiting: str) -> None:
        with contextlib.suppress(OSError):  # a full disk is reported by the checks before joining
            lock.write(f"{os.getpid()} {why_waiting}")

    try:
        for name in (LEAVE, LEFT_FOR_LIMIT, DISMISSED, IN_PART) if by_user else (LEFT_FOR_LIMIT, DISMISSED):
            (folder / name).unlink(missing_ok=True)
        note("")
        yield note
    finally:
        lock.release()
