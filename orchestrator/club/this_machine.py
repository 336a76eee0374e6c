"""The real machine of a club's member: what every command has, and the member's page."""

from __future__ import annotations

import contextlib
import json
import logging
import os
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import takewhile
from pathlib import Path

from rich.console import Console

from actors.interface.config import MeshConfig
from actors.interface.status import RunPhase
from actors.limits.allowance import LEAVE
from orchestrator.club.folder.lab_seats import idle_before_run
from orchestrator.club.folder.progress_note import ProgressNotes
from orchestrator.club.formats.versions import DraftedRun
from orchestrator.club.member_page.command_routes import HandOver
from orchestrator.club.member_page.page import MemberPage
from orchestrator.club.member_page.server import RunNow
from orchestrator.club.system import CommandSystem
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.standard_streams import finish_output
from orchestrator.run.ending.errors import EXIT_CODES, TerminatedError
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.slurm.idle_watch import IdleState, idle_limited
from orchestrator.telemetry.telemetry import Telemetry
from orchestrator.telemetry.terminal.status_view import HANDSHAKE
from orchestrator.tickets.joining.background import comes_back, start_other
from orchestrator.tickets.joining.process_system import ProcessSystem
from orchestrator.tickets.joining.role import RunEnded
from orchestrator.tickets.joining.system import Run
from tessera.errors import StartAgainError
from tessera.watcher import Watcher

VERSION_FLAGS = ("--continue", "--serve", "--abandon")
COMMAND_BEFORE = "TESSERA_COMMAND_BEFORE"
"""The variable that gives a command that the page has started the arguments to go back to, if it fails before it has a
run."""


@contextlib.contextmanager
def _quiet_handshakes(config: RunConfig) -> Iterator[None]:
    """A friend's restart or a port scanner breaks a handshake off. A member hears of that only with `--verbose`."""

    def is_shown(record: logging.LogRecord) -> bool:
        return config.telemetry.verbose or not (isinstance(record.args, tuple) and record.args[:1] == (HANDSHAKE,))

    transport = logging.getLogger("tessera.transport")
    transport.addFilter(is_shown)
    try:
        yield
    finally:
        transport.removeFilter(is_shown)


class ThisMachine(ProcessSystem, CommandSystem):
    """The machine of `tessera host` and `tessera join` in a club.

    Args:
        command_line: for the report.
    """

    def __init__(self, command_line: str) -> None:
        super().__init__(command_line)
        self._page: MemberPage | None = None
        self._running: Watcher | None = None
        self._mesh: MeshConfig | None = None
        """That of the run, once it has one."""
        self._next: Sequence[str] = ()
        """The arguments of the command that the page has asked for in place of this one."""
        self._before: list[str] = json.loads(os.environ.pop(COMMAND_BEFORE, "[]"))

    @contextlib.contextmanager
    def command(self, folder: Path, config: RunConfig, console: Console) -> Iterator[None]:
        """Catch signals and serve the member's page while the block lasts."""
        page = MemberPage(folder, config, console, announces=not self.is_restarted, hand_over=self._hand_over(folder))
        notify = console.print
        idle_limit = idle_limited(folder.parent.name, partial(self._idle_state, folder, config.mesh), notify)
        try:
            with self._signals(), idle_limit, _quiet_handshakes(config), page as self._page:
                yield
        except KeyboardInterrupt as interrupt:  # that is also how a command leaves while it has no run
            if not isinstance(interrupt, TerminatedError):
                self._start_next(console)
            raise
        except (ValueError, OSError) as error:  # the club may have changed since the page has checked this command
            if self._before:
                console.print(f"{error} The club goes on as before.")
                finish_output(console)
                start_other(self._before)
            raise

    def _idle_state(self, folder: Path, own: MeshConfig) -> IdleState:
        if self._running is not None and self._mesh is not None:
            return IdleState(self._mesh, self._running.awaited, self._running.has_advanced)
        return idle_before_run(folder, own)

    def _hand_over(self, folder: Path) -> HandOver | None:
        return partial(self._leave_for, folder)

    def _leave_for(self, folder: Path, arguments: Sequence[str]) -> None:
        self._next = arguments
        (folder / LEAVE).touch()

    def _start_next(self, console: Console) -> None:
        if self._next and not INTERRUPTED.is_set():
            console.print("This command starts again, to do what you have asked for on your page.")
            finish_output(console)
            unchanged = takewhile(lambda one: not one.startswith(VERSION_FLAGS), self._next)
            os.environ[COMMAND_BEFORE] = json.dumps(list(unchanged))
            start_other(self._next)

    def run(self, kind: str, config: RunConfig, console: Console) -> Run:
        """Return a run under Ray, which the page shows from now on."""
        self._before = []
        run = self._new_run(kind, config, console)
        self._running = run.watcher
        self._mesh = config.mesh
        notify = console.print

        def keep_notes(started: RunConfig, report: Path, telemetry: Telemetry) -> None:
            telemetry.add("the note for `tessera status`", lambda: ProgressNotes(started, report, notify))

        run.watcher.also_watch = keep_notes
        if self._page is not None:
            self._page.run_now = lambda: RunNow.of(run.watcher.telemetry)
        return run

    def gathering_for(self, run: DraftedRun | None) -> None:
        """Let the page show it, until this machine has a run."""
        if self._page is not None and self._running is None:
            self._page.run_now = partial(RunNow, drafted=run)

    def is_voting(self, name: str) -> bool:
        """Answer from the run's newest status."""
        telemetry = self._running.telemetry if self._running else None
        status = telemetry.newest_status if telemetry else None
        if status is None or status.phase not in (RunPhase.TRAINING, RunPhase.SERVING):
            return False
        return any(vote.name == name and not vote.lost for vote in status.votes)

    def ended(self, folder: Path, end: RunEnded, console: Console, *, restarts: bool) -> int:
        """Return the exit code, or replace this process."""
        self._start_next(console)
        return super().ended(folder, end, console, restarts=restarts)


class CalledMachine(ThisMachine):
    """That of `tessera.host`, whose caller gets the signals and starts the next process.

    Args:
        command_line: for the report.
        watcher: passes the run's news to the caller.
    """

    def __init__(self, command_line: str, watcher: Watcher) -> None:
        super().__init__(command_line)
        self._callers_watcher = watcher

    def _hand_over(self, folder: Path) -> None:
        return None

    def _signals(self) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext()

    def _watcher(self, config: RunConfig, console: Console) -> Watcher:
        return self._callers_watcher

    def ended(self, folder: Path, end: RunEnded, console: Console, *, restarts: bool) -> int:
        """Return the exit code. The call returns with the end of a training run, and else raises StartAgainError."""
        if end.outcome != "finished" and (restarts or comes_back(folder, end.outcome, 0.0)):
            raise StartAgainError
        return EXIT_CODES[end.outcome]
