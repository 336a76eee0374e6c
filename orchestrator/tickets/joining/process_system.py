"""The real machine under the runner: signals, Ray, and the start of the next process."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console

from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.standard_streams import finish_output
from orchestrator.run.ending.errors import EXIT_CODES
from orchestrator.run.ending.interrupts import INTERRUPTED, end_with_terminal, sigterm_raises
from orchestrator.run.local.sleep import WorkClock
from orchestrator.tickets.joining.background import comes_back, start_again
from orchestrator.tickets.joining.role import RunEnded
from orchestrator.tickets.joining.system import Run, RunningSystem
from tessera import runs
from tessera.consent import check_parts
from tessera.watcher import OUTCOMES, Watcher


@dataclass(frozen=True)
class _RayRun:
    kind: str
    command_line: str
    console: Console
    watcher: Watcher

    @property
    def steps(self) -> int:
        return self.watcher.steps

    def stop(self) -> None:
        self.watcher.stop()

    def until_ended(self, config: RunConfig) -> RunEnded:
        watcher = self.watcher
        code = runs.run(self.kind, config, self.command_line, self.console, watcher)
        failure = "" if watcher.trains else watcher.failure
        return RunEnded(OUTCOMES[code], INTERRUPTED.is_set(), watcher.damaged, failure, watcher.is_handed_over)


class ProcessSystem(RunningSystem):
    """The machine of `tessera join`. It loads Ray only when a participant starts, so a command that waits stays small.

    Args:
        command_line: for the report.
    """

    def __init__(self, command_line: str) -> None:
        self._command_line = command_line
        self._work = WorkClock()

    def command(self, folder: Path, config: RunConfig, console: Console) -> contextlib.AbstractContextManager[object]:
        """Catch signals while the block lasts."""
        return self._signals()

    def _signals(self) -> contextlib.AbstractContextManager[object]:
        end_with_terminal()
        return sigterm_raises()

    def _watcher(self, config: RunConfig, console: Console) -> Watcher:
        return runs.command_watcher(config, console)

    def _new_run(self, kind: str, config: RunConfig, console: Console) -> _RayRun:
        self._work = WorkClock()
        return _RayRun(kind, self._command_line, console, self._watcher(config, console))

    def run(self, kind: str, config: RunConfig, console: Console) -> Run:
        """Return a run under Ray."""
        return self._new_run(kind, config, console)

    def ended(self, folder: Path, end: RunEnded, console: Console, *, restarts: bool) -> int:
        """Return the exit code, or replace this process."""
        if restarts or comes_back(folder, end.outcome, self._work.awake_s, has_slept=self._work.has_slept):
            finish_output(console)
            start_again()
        return EXIT_CODES[end.outcome]

    def check_block(self, config: RunConfig, folder: Path, allowed: str, console: Console) -> None:
        """Ask the person once whether the run may use its custom parts."""
        check_parts(config.custom_parts, folder, allowed, console)
