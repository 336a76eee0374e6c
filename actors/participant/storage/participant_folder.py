"""The folder of one participant on its machine: only one process uses it, and the next process finds its port there."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import time
from pathlib import Path

from actors.interface.errors import CannotStartError
from actors.interface.spec import STATES, ParticipantSpec, step_setup
from actors.participant.storage.state_dir import LOCK, folder_of
from checkpoint.storage.atomic_file import delete_unfinished
from checkpoint.storage.file_lock import FileLock
from sharding.parallel import rendezvous_folder

# Names in the folder.
PORT = "port"
IN_LAN = "in-lan"
SCRATCH = "scratch"
RENDEZVOUS = "rendezvous"  # in SCRATCH
_STAGE_BYTES = "stage-bytes"  # in SCRATCH
SITE_ADDRESSES = "site-addresses"

# Tries to lock the folder, and the time between them: an earlier process has 20 s to end. With less, restarts fail on a
# slow machine; with more, the error comes later if two processes have the same folder.
MAX_LOCK_TRIES = 40
LOCK_INTERVAL_S = 0.5

# Tries to delete the folder, and the time between them: a shard that is being killed may still finish a file.
MAX_REMOVALS = 20
REMOVAL_INTERVAL_S = 0.1


def noted_stage_bytes(folder: Path) -> int:
    """Return the memory of the largest stage of the run whose participant uses this folder; 0 if it is not known."""
    try:
        return int((folder / SCRATCH / _STAGE_BYTES).read_text())
    except OSError, ValueError:
        return 0


class ParticipantFolder:
    """A folder made by Tessera is deleted when the run has ended here; one that the user has named is kept.

    Args:
        spec: the participant.
    """

    def __init__(self, spec: ParticipantSpec) -> None:
        self._name = spec.name
        self._stage_bytes = max(step_setup(spec).stage_bytes, default=0)
        self._temporary = not spec.folder
        self.path = folder_of(spec)
        self.scratch = self.path / SCRATCH
        """Files of this process only."""
        self._lock = FileLock(self.path / LOCK)

    async def open(self, *, new_run: bool) -> None:
        """Lock the folder, and empty `scratch`. Raises CannotStartError if another process holds the lock.

        new_run: the run begins here, so that what an earlier run of the same name has left in a temporary folder is
        deleted.
        """
        await self._acquire()
        self._remove_scratch()  # a killed process leaves it
        # A snapshot that was cut off is as large as the stage, and a file system may need seconds to delete it.
        await asyncio.to_thread(delete_unfinished, self.path / STATES)
        if new_run and self._temporary:
            await asyncio.to_thread(self._clear)
        self.scratch.mkdir(mode=0o700, parents=True)
        with contextlib.suppress(OSError):  # the disk may be full
            (self.scratch / _STAGE_BYTES).write_text(str(self._stage_bytes))

    def new_rendezvous(self) -> str:
        """Return the path at which the next group of ranks meets, and delete the last one's. Raises OSError.

        This folder may be on a file system without locks. So it has only a note of where the path is.
        """
        self._remove_rendezvous()
        folder = rendezvous_folder.make_rendezvous_folder()
        with contextlib.suppress(OSError):  # on a full disk, only an empty folder is left behind
            (self.scratch / RENDEZVOUS).write_bytes(bytes(folder))
        return str(folder / RENDEZVOUS)

    def _remove_rendezvous(self) -> None:
        with contextlib.suppress(OSError, ValueError):
            folder = Path(os.fsdecode((self.scratch / RENDEZVOUS).read_bytes()))
            if folder.name.startswith(rendezvous_folder.PREFIX):
                shutil.rmtree(folder)

    def _remove_scratch(self) -> None:
        self._remove_rendezvous()
        shutil.rmtree(self.scratch, ignore_errors=True)

    async def _acquire(self) -> None:
        """Lock the folder, with retries. Two processes of one participant would vote twice."""
        for _ in range(MAX_LOCK_TRIES):
            with contextlib.suppress(FileNotFoundError):  # the process before is deleting the folder
                self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
                if self._lock.acquire():
                    return
            await asyncio.sleep(LOCK_INTERVAL_S)
        raise CannotStartError(
            f"another process uses {self.path}. End it, or give {self._name} another folder with `invitation_dir`"
        )

    def _clear(self) -> None:
        for path in self.path.iterdir():
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            elif path.name != LOCK:
                path.unlink(missing_ok=True)

    @property
    def port(self) -> int | None:
        """The port of the process before, None if there is none. Others find this participant at the same port."""
        try:
            return int((self.path / PORT).read_text())
        except OSError, ValueError:
            return None

    def save_port(self, port: int) -> None:
        """Save the port for the next process, if the disk allows."""
        with contextlib.suppress(OSError):
            (self.path / PORT).write_text(str(port))

    @property
    def was_in_lan(self) -> bool:
        """Whether a process before has begun on loopback, and then listened in the local network, too."""
        return (self.path / IN_LAN).exists()

    def save_in_lan(self) -> None:
        """Let the next process listen in the local network from its start, if the disk allows."""
        with contextlib.suppress(OSError):
            (self.path / IN_LAN).touch()

    @property
    def site_addresses(self) -> dict[str, str]:
        """What the process before has saved with `save_site_addresses`. It is empty if that cannot be read."""
        try:
            return dict(json.loads((self.path / SITE_ADDRESSES).read_text()))
        except OSError, ValueError, TypeError:
            return {}

    def save_site_addresses(self, peer_at: dict[str, str]) -> None:
        """Save which participant of this site is at each address, for the next process, if the disk allows."""
        if peer_at != self.site_addresses:
            with contextlib.suppress(OSError):
                (self.path / SITE_ADDRESSES).write_text(json.dumps(peer_at))

    def remove(self) -> None:
        """Delete what is not needed after the run, unless another process uses the folder."""
        if not self._lock.is_held:
            return
        self._remove_scratch()
        if self._temporary:
            for _ in range(MAX_REMOVALS):
                shutil.rmtree(self.path, ignore_errors=True)
                if not self.path.exists():
                    break
                time.sleep(REMOVAL_INTERVAL_S)
            with contextlib.suppress(OSError):  # the run's folder, unless other participants are in it
                self.path.parent.rmdir()
