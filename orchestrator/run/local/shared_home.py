"""Tells apart the machines and the scheduler's jobs that share one state directory, as the nodes of a cluster do.

No folder belongs to a host name, since a laptop's changes and a requeued job gets other nodes. A folder belongs to the
command that has locked it, which leaves a note of where it runs. Many network file systems keep a lock only within one
machine (GPFS, BeeGFS, Lustre with `localflock`). There the note is also a lease, which the command renews.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from checkpoint.storage.atomic_file import atomic_write
from orchestrator.run.local.machine import boot_id, is_on_network

LEASE_S = 120.0
"""A note that was not renewed for this long is that of a dead machine. NFS may show a change a minute late."""
RENEWAL_S = 15.0
TURN_S = 20.0
"""A turn takes milliseconds. One that lasts this long is that of a process that was killed."""
_JOB_VARIABLES = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID")
_TASK_VARIABLES = ("SLURM_STEP_ID", "SLURM_PROCID")


@dataclass(frozen=True)
class Place:
    """Where a command runs: the machine, and the scheduler's job. Each place numbers its GPUs from 0."""

    host: str
    boot: str = ""
    """The kernel's id of the machine's current boot; empty on a Mac."""
    job: str = ""
    """The id of the scheduler's job; empty outside of one."""
    task: str = ""
    """The step and the task within that job."""
    requeues: str = ""
    """How often that job has been started again."""

    @classmethod
    def here(cls) -> Place:
        """Return the place of this process."""
        job = next(filter(None, map(os.environ.get, _JOB_VARIABLES)), "")
        task = " ".join(filter(None, map(os.environ.get, _TASK_VARIABLES)))
        return cls(socket.gethostname(), boot_id(), job, task, os.environ.get("SLURM_RESTART_COUNT", ""))

    @classmethod
    def read(cls, note: Path) -> Place | None:
        """Return the place in a note; None if the note is missing or damaged."""
        with contextlib.suppress(OSError, ValueError):
            return _PLACE.validate_json(note.read_bytes())
        return None

    def write(self, note: Path) -> None:
        """Leave a note for `read` that outlasts a power cut. Raises OSError."""
        with atomic_write(note) as file:
            file.write(_PLACE.dump_json(self))

    def __str__(self) -> str:
        return f"job {self.job} on {self.host}" if self.job else f"machine {self.host}"


_PLACE = TypeAdapter(Place)


def is_leased_elsewhere(note: Path) -> bool:
    """Whether another machine has renewed a note lately. Its lock may not be visible here."""
    if not is_on_network(note):
        return False
    place = Place.read(note)  # opening the file makes NFS ask for its time
    here = Place.here()
    if place is None or place.host == here.host:
        return False
    if place.job == here.job and place.requeues != here.requeues:  # the scheduler has ended it to start this one
        return False
    with contextlib.suppress(OSError):
        return time.time() - note.stat().st_mtime < LEASE_S
    return False


@contextlib.contextmanager
def leased(note: Path) -> Iterator[None]:
    """Write this `Place` to a note, and renew it during the block. The caller holds the lock that the note is about."""
    has_ended = threading.Event()

    def renew() -> None:
        while not has_ended.wait(RENEWAL_S):
            with contextlib.suppress(OSError):  # the server may be back for the next renewal
                os.utime(note)

    with contextlib.suppress(OSError), atomic_write(note) as file:  # a full disk is reported by later checks
        file.write(_PLACE.dump_json(Place.here()))
    if is_on_network(note):
        threading.Thread(target=renew, name="lease", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
        with contextlib.suppress(OSError):
            note.unlink()


@contextlib.contextmanager
def in_turn(mark: Path) -> Iterator[None]:
    """Run a short block on one machine at a time, by holding the folder `mark` as a mutex.

    Unlike a file lock, making a folder is atomic on every file system. After `TURN_S` the block runs anyway.
    """
    deadline = time.monotonic() + TURN_S
    while time.monotonic() < deadline:
        try:
            mark.mkdir()
            break
        except FileExistsError:
            time.sleep(0.05)
        except OSError:  # the block says what is wrong with the disk
            break
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            mark.rmdir()
