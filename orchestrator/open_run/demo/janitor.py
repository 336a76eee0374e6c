"""Ends the processes of the open demo and deletes its temporary folder, however the demo itself has ended.

The janitor is a process in a session of its own, which begins its work when its standard input closes.

    python -m orchestrator.open_run.demo.janitor FOLDER
"""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from orchestrator.environment.installation.import_path import ROOT

STATE = "XDG_STATE_HOME"
"""A process is the demo's if this variable names a place in the demo's folder. That holds for orphans, too."""
VISITOR = "you"
"""The subfolder for the state of the user's own `tessera join`."""
LEAVE_S = 10.0
"""The time for that command to give its terminal back."""
KILL_S = 20.0
POLL_S = 0.2


@contextlib.contextmanager
def swept_folder() -> Iterator[Path]:
    """Yield a private folder. Afterwards it is gone, with all processes whose state directory is in it."""
    folder = tempfile.mkdtemp(prefix="td-", dir="/tmp")  # TMPDIR may be too long for the paths of Ray's sockets
    command = [sys.executable, "-m", __spec__.name, folder]
    janitor = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, start_new_session=True)
    try:
        yield Path(folder)
    finally:
        with contextlib.suppress(subprocess.TimeoutExpired):  # it goes on alone, as after a second Ctrl+C
            janitor.communicate(timeout=2 * (LEAVE_S + KILL_S))


def processes_in(folder: Path) -> set[psutil.Process]:
    """Return the living processes whose state directory is in this folder, and their descendants.

    The environment of a descendant may be unreadable, since Ray writes the titles of processes over it.
    """
    found: set[psutil.Process] = set()
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):  # it has ended, or belongs to another user
            if process not in found and Path(process.environ().get(STATE, "")).is_relative_to(folder):
                found.update((process, *process.children(recursive=True)))
    return _living(found)


def _living(processes: set[psutil.Process]) -> set[psutil.Process]:
    living = set()
    for process in processes:
        with contextlib.suppress(psutil.Error):
            # A process counts as a zombie as soon as its main thread has ended.
            if process.is_running() and (process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1):
                living.add(process)
    return living


def sweep(folder: Path) -> None:
    """End the processes of a folder, and delete it."""
    _end_visitor(folder / VISITOR)
    deadline = time.monotonic() + KILL_S
    processes = processes_in(folder)
    while processes and time.monotonic() < deadline:
        for process in processes:
            with contextlib.suppress(psutil.Error):
                process.kill()
        time.sleep(POLL_S)
        processes = _living(processes) | processes_in(folder)  # Ray may have started another worker meanwhile
    shutil.rmtree(folder, ignore_errors=True)


def _end_visitor(folder: Path) -> None:
    """Ask the user's command to leave. A kill would leave its terminal without a cursor."""
    processes = processes_in(folder)
    pids = {process.pid for process in processes}
    for process in processes:
        with contextlib.suppress(psutil.Error):
            if process.ppid() not in pids:
                process.terminate()
    deadline = time.monotonic() + LEAVE_S
    while processes_in(folder) and time.monotonic() < deadline:
        time.sleep(POLL_S)


def main() -> None:
    """Wait for the end of the demo, and sweep."""
    sys.stdin.read()
    sweep(Path(sys.argv[1]))


if __name__ == "__main__":
    main()
