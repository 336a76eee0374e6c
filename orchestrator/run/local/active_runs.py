"""Lets commands such as `tessera status`, `stop` and `leave` find the runs of this machine.

Each driver writes a *note*, a JSON file in the state directory with the address and the token of its Ray cluster, and
deletes it at the end. A killed driver leaves its note behind, so a run counts as active only while its cluster answers.
"""

from __future__ import annotations

import contextlib
import json
import socket
from dataclasses import asdict, dataclass, field
from pathlib import Path

from actors.participant.storage.state_dir import joined_folders, owner_folder, state_folder
from actors.transport.connections.address import is_loopback, split_address
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.config.run_config import ConfigError
from orchestrator.run.local.machine import boot_id
from orchestrator.run.local.ray_privacy import use_loopback, use_token
from orchestrator.run.local.running_clusters import is_local_cluster


@dataclass(frozen=True)
class ActiveRun:
    """The note that a driver leaves while its run is under way."""

    run_id: str
    address: str
    """The address of the run's Ray cluster."""
    token: str
    """The token for the run's Ray cluster; empty if it needs none."""
    driver: int
    """Process id of the driver."""
    is_guest: bool = False
    """Whether its participant has joined with a ticket."""
    owner: str = ""
    """The folder in which its site would have the owner's key."""
    report: str = ""
    """The folder of its report."""
    settings: dict[str, str] = field(default_factory=dict)
    """The `command_settings` of its driver; empty if no other driver can take its place."""
    host: str = field(default_factory=lambda: socket.gethostname(), compare=False)
    """The name of the driver's machine. Others read the note if they share the home folder."""
    boot: str = field(default_factory=boot_id, compare=False)
    """The `boot_id` of that machine, which shows that it is this one even if its name has changed since."""

    def write(self, name: str = "") -> Path:
        """Write the note, readable by this user only; return its path.

        name: of the file; the run id by default. Several sites of one run on this machine have a note each.
        """
        folder = runs_folder()
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        path = folder / f"{name or self.run_id}.json"
        with atomic_write(path) as file:
            file.write(json.dumps(asdict(self)).encode())
        return path

    @classmethod
    def read(cls, path: Path) -> ActiveRun | None:
        """Read a note. Return None if the file is damaged, deleted, or of another version."""
        try:
            run = cls(**json.loads(path.read_bytes()))
            split_address(run.address)
            valid = bool(run.run_id) and (run.run_id + run.token).isprintable() and isinstance(run.settings, dict)
        except OSError, ValueError, TypeError, AttributeError, RecursionError:
            return None
        return run if valid else None

    def check_reachable(self) -> None:
        """Connect to its Ray cluster. Raises ConnectionRefusedError if that has ended, else OSError or UnicodeError."""
        if self.is_private_elsewhere and self.boot != boot_id():
            raise OSError(f"its Ray cluster can only be reached on {self.host}")
        socket.create_connection(split_address(self.address), timeout=3.0).close()

    @property
    def is_private_elsewhere(self) -> bool:
        """Whether its Ray cluster is on the loopback of a machine with another name."""
        return is_loopback(split_address(self.address)[0]) and self.host != socket.gethostname()

    def prepare_connection(self) -> None:
        """Give this process the token and the network settings of its Ray cluster. Call this before Ray is imported."""
        if self.token:
            use_token(self.token)
        if is_loopback(split_address(self.address)[0]):
            use_loopback()


def find_run(run_id: str, address: str, *, as_owner: bool = False) -> tuple[str, str]:
    """Return the Ray address and the id of a run, completed from the notes; use the token that its note names.

    Args:
        run_id: empty for the newest run.
        address: of its Ray cluster; empty to take it from the note.
        as_owner: if this machine also has guests of that run, take a site that has started it.

    Raises ConfigError if no address is given and no reachable run has a note.
    """
    known = _active_runs()
    runs = [run for run in known if run_id in ("", run.run_id)]
    if address:
        return address, run_id or (runs[0].run_id if runs else "")
    if not runs:
        what = f"Run {run_id} is not active on this machine" if run_id else "No run is active on this machine"
        others = f" Active here: {', '.join(active)}." if (active := sorted({run.run_id for run in known})) else ""
        raise ConfigError(f"{what}. Use --address to name its Ray cluster.{others}{_started_elsewhere(run_id)}")
    if as_owner:
        runs = sorted((run for run in runs if run.run_id == runs[0].run_id), key=lambda run: bool(run.is_guest))
    runs[0].prepare_connection()
    return runs[0].address, runs[0].run_id


def _started_elsewhere(run_id: str) -> str:
    """Return a sentence about the newest such run that only another machine with this home folder can reach."""
    for path in note_files():
        run = ActiveRun.read(path)
        if run is not None and run_id in ("", run.run_id) and run.is_private_elsewhere:
            return f" Run {run.run_id} was started on {run.host}: give this command there."
    return ""


def find_report(run_id: str) -> Path | None:
    """Return the folder in which a driver of this machine writes the report of an active run."""
    return next((Path(str(run.report)) for run in _active_runs() if run.run_id == run_id and run.report), None)


def find_owner(run_id: str) -> Path:
    """Return the folder of this machine that has the owner's key of a run, or else the usual place for it."""
    notes = (ActiveRun.read(path) for path in note_files())
    places = [Path(str(note.owner)) for note in notes if note and note.run_id == run_id and note.owner]
    places += [folder / "owner" for folder in joined_folders(run_id)]
    return next((place for place in places if (place / "owner.key").exists()), owner_folder(run_id))


def _active_runs() -> list[ActiveRun]:
    """Return the runs whose Ray cluster is reachable, newest first.

    Delete the notes of runs whose local cluster has ended. Keep the others, since such a cluster may be restarted.
    """
    runs = []
    for path in note_files():
        run = ActiveRun.read(path)
        if run is None:
            continue
        try:
            run.check_reachable()
        except ConnectionRefusedError:
            if is_loopback(split_address(run.address)[0]) and not run.is_private_elsewhere:
                with contextlib.suppress(OSError):
                    path.unlink()
        except OSError, UnicodeError:  # the network may be back later
            continue
        else:
            runs.append(run)
    return runs


def note_files() -> list[Path]:
    """Return the files of all notes, newest first."""
    return sorted(runs_folder().glob("*.json"), key=_modified, reverse=True)


def _modified(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except OSError:  # deleted meanwhile
        return 0.0


def runs_folder() -> Path:
    """Return the folder with the notes. Raises ValueError if this user has no home."""
    return state_folder() / "runs"


def may_live_elsewhere(run_id: str) -> bool:
    """Whether a driver of this machine has not ended its run, whose participants may be on a cluster's other nodes."""
    note = ActiveRun.read(runs_folder() / f"{run_id}.json")
    if note is None or is_local_cluster(note.address):
        return False
    try:
        note.check_reachable()
    except OSError, UnicodeError:
        return False
    return True
