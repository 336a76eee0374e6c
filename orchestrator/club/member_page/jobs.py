"""Runs `tessera` commands for a member's page, each in a process of its own, and keeps what they print.

The member's command replaces its process for each run of the club. A job outlasts that, so its state is on the disk:
it runs for as long as it holds the lock of its output.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.file_lock import is_locked
from orchestrator.artifacts.export.text_stream import without_control_codes
from orchestrator.club.folder.stored_state import PAGE_JOBS
from orchestrator.environment.arguments.secret_arguments import conceal
from orchestrator.tickets.joining.background import PROGRAM, STARTED_AGAIN

MAX_SHOWN = 1 << 15
"""The page gets this many bytes of the end of an output."""
STOP_S = 20.0
NOT_INHERITED = (STARTED_AGAIN, "FORCE_COLOR")


class Job(BaseModel):
    """The newest command of one kind."""

    arguments: list[str]
    process: int
    code: int | None = None
    """The exit code. It stays unknown if the member's command has started again meanwhile."""


class Jobs:
    """At most one job of each kind. Any thread may call the methods, which raise ValueError and OSError."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / PAGE_JOBS
        self._lock = threading.RLock()
        self._awaited: set[str] = set()

    def start(self, kind: str, arguments: Sequence[str], on_success: Callable[[], object] = lambda: None) -> None:
        """Run `tessera` with these arguments. `on_success` is called unless this process is replaced before."""
        environment = {key: value for key, value in os.environ.items() if key not in NOT_INHERITED}
        command, hidden = conceal([*PROGRAM, *arguments])
        with self._lock:
            self.forget(kind)
            self.folder.mkdir(mode=0o700, exist_ok=True)
            with self._output(kind).open("ab") as output:
                with contextlib.suppress(OSError):  # without locks, only this process knows that it runs
                    fcntl.flock(output, fcntl.LOCK_EX | fcntl.LOCK_NB)
                process = subprocess.Popen(
                    command,
                    env=environment | hidden,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                )
            job = Job(arguments=list(arguments), process=process.pid)
            try:
                self._store(kind, job)
            except OSError:  # nobody could see or stop it
                process.kill()
                process.wait()
                raise
            self._awaited.add(kind)

        def await_end() -> None:
            job.code = process.wait()
            with self._lock, contextlib.suppress(OSError):
                self._awaited.remove(kind)
                if job.code == 0:
                    on_success()
                self._store(kind, job)

        threading.Thread(target=await_end, name=f"page-{kind}", daemon=True).start()

    def find(self, kind: str) -> Job | None:
        """Return the job of a kind, whether it runs or has ended."""
        with contextlib.suppress(FileNotFoundError, ValueError):
            return Job.model_validate_json(self._state(kind).read_bytes())
        return None

    def is_running(self, kind: str) -> bool:
        """Whether the job of a kind has yet to end."""
        with self._lock:
            return kind in self._awaited or (self._output(kind).exists() and is_locked(self._output(kind)))

    def stop(self, kind: str, why: str) -> None:
        """End a job if it runs, and add a sentence to its output."""
        deadline = time.monotonic() + STOP_S
        with self._lock:
            if not self.is_running(kind) or (job := self.find(kind)) is None:
                return
            with contextlib.suppress(ProcessLookupError):
                os.kill(job.process, signal.SIGTERM)
        while self.is_running(kind):
            if time.monotonic() > deadline:
                raise ValueError(f"It has not ended within {STOP_S:.0f} s. Try again soon.")
            time.sleep(0.05)
        with self._output(kind).open("a") as output:
            output.write(f"{why}\n")

    def forget(self, kind: str) -> None:
        """Delete a job that has ended, with its output."""
        with self._lock:
            if self.is_running(kind):
                raise ValueError("This is still under way. Wait for it, or stop it.")
            self._state(kind).unlink(missing_ok=True)
            self._output(kind).unlink(missing_ok=True)

    def view(self, kind: str) -> dict[str, Any] | None:
        """Return the state of a job, its arguments, and what it has printed."""
        with self._lock:
            if (job := self.find(kind)) is None or not self._output(kind).exists():
                return None
            ended = "ended" if job.code is None else "failed" if job.code else "done"
            state = "running" if self.is_running(kind) else ended
            with self._output(kind).open("rb") as output:
                output.seek(max(0, output.seek(0, os.SEEK_END) - MAX_SHOWN))
                text = without_control_codes(output.read(MAX_SHOWN).decode(errors="replace"))
        lines = [line.removeprefix("tessera: ").rstrip() for line in text.strip().splitlines()]
        return {"state": state, "arguments": job.arguments, "lines": lines}

    def _store(self, kind: str, job: Job) -> None:
        with atomic_write(self._state(kind)) as file:
            file.write(job.model_dump_json().encode())

    def _state(self, kind: str) -> Path:
        return self.folder / f"{kind}.json"

    def _output(self, kind: str) -> Path:
        return self.folder / f"{kind}.log"
