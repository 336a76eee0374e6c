"""Ensures that a run's id and its report folder belong to only one driver of this machine at a time.

Two runs with one id would share keys, notes and files. So a driver *claims* both with file locks in the state
directory, before it touches anything. The locks end with its process, but its participants may live on, so their locks
are checked too.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path

from actors.participant.storage.state_dir import LOCK, participants_folder
from checkpoint.storage.file_lock import FileLock, is_locked
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.local.active_runs import runs_folder
from orchestrator.run.local.machine import is_on_network

END_S = 3.0
"""Seconds that the processes of an earlier run have to end. Less: a restart right after the end is refused. More: the
user waits longer to hear that the run is still under way."""


def claim_name(config: RunConfig) -> str:
    """Return what the driver claims: the run id, and with an invitation also the participants that it starts.

    Several sites of one run may be on one machine.
    """
    return site_claim_name(config.run_id, config)


def site_claim_name(run_id: str, config: RunConfig) -> str:
    """Return `claim_name` for a config whose run id may not be resolved yet."""
    if config.site.starts_all:
        return run_id
    return f"{run_id}@{_short_hash(','.join(sorted(config.mesh.participants)))}"


@contextlib.contextmanager
def claimed_run(config: RunConfig, report_folder: Path, *, attaches: bool = False) -> Iterator[None]:
    """Claim the run id and the folder of its report until this process ends. Nothing of them may be touched before.

    Participants of the run may only live if the driver `attaches` to them. Raises ConfigError, which says who holds
    the id or the folder.
    """
    run_id = config.run_id
    advice = f"Choose another run_id, or stop that run with `tessera stop {run_id}`."
    with (
        _claimed(claim_name(config), f"Run {run_id} is already under way", advice),
        _claimed(
            f"@{_short_hash(_full_name(report_folder))}",
            f"Another run writes its report to {report_folder}",
            "Choose another folder with telemetry.output.",
        ),
    ):
        if config.site.starts_all and not attaches and (names := _running_participants(run_id)):
            raise ConfigError(f"Run {run_id} continues without its driver: {', '.join(names)} still run. {advice}")
        yield


def _full_name(folder: Path) -> str:
    """Return the folder's name for its lock, with the host if the locks are shared but the folder is not.

    Machines that share their home folder may each have a folder of this name on their own disks.
    """
    if is_on_network(runs_folder()) and not is_on_network(folder):
        return f"{socket.gethostname()}:{folder}"
    return str(folder)


def is_under_way(run_id: str) -> bool:
    """Whether a run that was started on this machine is under way, with or without its driver."""
    locks = [path for name in (run_id, f"{run_id}@*") for path in runs_folder().glob(f"{name}.lock")]
    return any(map(is_locked, locks)) or bool(_running_participants(run_id))


@contextlib.contextmanager
def _claimed(name: str, refusal: str, advice: str) -> Iterator[None]:
    """Hold the lock of this name during the block. Raises ConfigError with `refusal` if another process has it."""
    path = runs_folder() / f"{name}.lock"
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        lock = FileLock(path)
        if not lock.acquire():
            raise ConfigError(f"{refusal} ({_holder(path)}). {advice}")
        lock.write(f"process {os.getpid()} on {socket.gethostname()}, since {time.strftime('%Y-%m-%d %H:%M:%S')}")
    except OSError as error:
        raise ConfigError(
            f"Cannot write to {path.parent}: {error.strerror}. Set XDG_STATE_HOME to a folder that you can write to."
        ) from None
    try:
        yield
    finally:
        lock.release(delete=True)


def _holder(path: Path) -> str:
    with contextlib.suppress(OSError, ValueError):
        if text := path.read_text()[:200]:
            return text
    return "its process is unknown"


def _running_participants(run_id: str) -> list[str]:
    """Return the participants of a run that have a process on this machine, after they had time to end."""
    deadline = time.monotonic() + END_S
    while (names := _locked(participants_folder(run_id))) and time.monotonic() < deadline:
        time.sleep(0.1)
    return names


def _locked(folder: Path) -> list[str]:
    """Return the names of the participants whose folders are locked."""
    return [path.parent.name for path in sorted(folder.glob(f"*/{LOCK}")) if is_locked(path)]


def _short_hash(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=6).hexdigest()
