"""The class `Contributor` of version 0.7.0, for programs that use it. `tessera join` does not."""

from __future__ import annotations

import contextlib
import shutil
import signal
import subprocess
from collections.abc import Callable, Sequence

from actors.limits.allowance import LEAVE, PAUSE, USAGE
from actors.participant.storage.state_dir import joined_folder
from orchestrator.open_run.admission.client import DoorClient
from orchestrator.open_run.contributor.role import NEWS_S, ContributorRole, certify
from orchestrator.run.joining.background import PROGRAM, Waiting
from orchestrator.run.joining.role import RunEnded
from orchestrator.run.participants.tickets import Ticket
from tessera.process_system import ProcessSystem

END_S = 30.0
"""The time that a participant gets after each signal."""


class Contributor:
    """Plays `ContributorRole` with each participant in a child process, so that the calling program is not replaced."""

    def __init__(
        self,
        client: DoorClient,
        settings: Sequence[str],
        block: str,
        waiting: Waiting,
        start: Callable[[list[str]], subprocess.Popen[bytes]] | None = None,
    ) -> None:
        self._role = ContributorRole(client, settings, waiting, ProcessSystem(""), block)
        self._client = client
        self._arguments = [*settings, "--allow-block", block] if block else list(settings)
        self._waiting = waiting
        self._start = start or subprocess.Popen

    def check_minimums(self) -> None:
        """Measure this machine. Raises ConfigError, which says what it lacks."""
        self._role.check()

    def run(self) -> int:
        """Queue and work, again and again. Return the exit code. Raises ConfigError and RunFinishedError."""
        while self._work(self._role.admitted()):
            if not self._role.ended(RunEnded("stopped")):
                raise KeyboardInterrupt
        return 0

    def _work(self, ticket: Ticket) -> int:
        own = self._waiting.folder
        folder = joined_folder(ticket.run_id, ticket.name)
        certify(folder / ticket.name, ticket, self._client.machine)
        (folder / "start").write_text(self._role.start)
        for name in (PAUSE, USAGE):
            with contextlib.suppress(FileNotFoundError):
                shutil.copyfile(own / name, folder / name)
        process = self._start([*PROGRAM, "join", ticket.encode(), *self._arguments])
        try:
            while process.poll() is None and not (own / LEAVE).exists() and not self._role.is_void():
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(NEWS_S)
        finally:
            _end(process)
            with contextlib.suppress(FileNotFoundError):
                shutil.copyfile(folder / USAGE, own / USAGE)
        return process.returncode


def _end(process: subprocess.Popen[bytes]) -> None:
    """End a participant that still runs. The first signal lets it leave, and the second ends it at once."""
    for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):
        process.send_signal(number)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(END_S)
            return
