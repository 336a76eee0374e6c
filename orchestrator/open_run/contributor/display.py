"""A contributor's terminal: what her machine does now, her credit and rank, and today's traffic."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from pydantic import TypeAdapter
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from actors.interface.status import Event, MeshStatus, RunPhase
from actors.limits.allowance import Allowance
from actors.limits.config import LimitsConfig
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.contributors import public_name
from actors.steps.shared.suspensions import suspensions_in
from orchestrator.environment.output.files import write_atomic
from orchestrator.telemetry.format.text import count, shorten, size
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.terminal.lines import incident_line, traceback_lines

STANDING = "standing.json"
"""The file in a contributor's folder with the door's newest word on her credit."""
LINE_S = 600.0
"""Without a terminal, the figures are printed this often, and whenever the machine's activity or her rank changes."""
OVER = {
    RunPhase.FINISHED: "has trained the last step",
    RunPhase.STOPPED: "stops, because the lab has stopped the run",
    RunPhase.LEFT: "has left the run",
    RunPhase.FAILED: "has failed",
}


@dataclass(frozen=True)
class Standing:
    """A contributor's place on the leaderboard, as a door has told it."""

    credit: int = 0
    rank: int = 0
    """From 1; 0 while she has none."""
    ranked: int = 0
    """The number of accounts with credit."""
    page: str = ""
    """The URL of the run's page; empty if it has none."""

    @classmethod
    def read(cls, folder: Path) -> Standing:
        """Return the stored standing. Without a readable one, she has no credit yet."""
        with contextlib.suppress(OSError, ValueError):
            return _STANDING.validate_json((folder / STANDING).read_bytes())
        return cls()

    def write(self, folder: Path) -> None:
        """Store it for the display and for `tessera status`. Raises OSError."""
        write_atomic(folder / STANDING, _STANDING.dump_json(self).decode())

    @property
    def text(self) -> str:
        """Her credit and rank, in a few words."""
        if not self.rank:
            return "no credit counted yet"
        return f"credit {count(self.credit)} tokens, rank {self.rank:,} of {self.ranked:,}"


_STANDING = TypeAdapter(Standing)


def standing_line(folder: Path) -> str:
    """Return a contributor's name, credit and page in one line; empty for the folder of any other participant."""
    if not (folder / STANDING).exists():
        return ""
    standing = Standing.read(folder)
    page = f" The run's page: {standing.page}" if standing.page else ""
    return f"{folder.name}: {standing.text}.{page}"


def activity(status: MeshStatus, machine: str) -> str:
    """Return what a contributor's machine does now, as words that follow "this machine"."""
    if status.phase in OVER:
        return OVER[status.phase]
    seat = next((seat for seat in status.contributors if seat.name == machine), None)
    if seat is None:
        return "waits for a stage" if status.participants[1:] else "connects to the run"
    if not seat.is_member:
        return f"downloads stage {seat.stage} of the model"
    if status.phase == RunPhase.PAUSED:
        return "waits, because the run is paused"
    if suspension := suspensions_in(status.latest).get(machine):
        return suspension.text
    return f"computes stage {seat.stage}"


class ContributorDisplay:
    """A `Sink` that shows nothing of what only the lab can act on.

    Args:
        console: her terminal, or a log.
        machine: the name in her ticket.
        folder: her state directory for this run.
        limits: those of her machine.
        is_live: redraw a small panel, instead of printing lines.
        clock: in seconds.
    """

    def __init__(
        self,
        console: Console,
        machine: str,
        folder: Path,
        limits: LimitsConfig,
        *,
        is_live: bool = False,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._console = console
        self._machine = machine
        self._name = public_name(machine)
        self._folder = folder
        self._allowance = Allowance(limits, folder)
        self._clock = clock
        self._activity = "starts"
        self._step = 0
        self._total_steps = 0
        self._printed = ("", 0)
        """The activity and the rank in the last line."""
        self._printed_at = 0.0
        self._live = Live(
            console=console, auto_refresh=False, transient=True, redirect_stdout=False, redirect_stderr=False
        )
        if is_live:
            self._live.start()
        self._show()

    def phase(self, text: str) -> None:
        """Show nothing: the steps of a launch are all "starts" to her."""

    def commit(self, record: CommitRecord) -> None:
        """Show nothing: the status has the step."""

    def event(self, event: Event) -> None:
        """Show nothing: incidents say it in sentences."""

    def status(self, status: MeshStatus) -> None:
        """Show what the machine does now."""
        self._activity = activity(status, self._machine)
        self._step = status.step
        self._total_steps = status.total_steps
        self._show()

    def incident(self, incident: Incident) -> None:
        """Print an incident if it concerns her machine."""
        line = incident_line(incident)
        if self._machine in line:
            line = line.replace(f"the machine of {self._machine}", self._machine)
            self._print(line.replace(self._machine, f"{self._name}'s machine"))
            if incident.traceback:
                self._print(traceback_lines(incident))

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Print why the machine has failed, if it has. Her role then asks what she has earned."""
        self._live.stop()
        if outcome == "failed":
            self._print(f"This machine has failed: {failure}")

    def _traffic(self) -> str:
        limit = self._allowance.limits.gb_per_day
        sent = size(self._allowance.sent_today(datetime.now()))
        return f"{sent} of {limit:g} GB sent today" if limit else f"{sent} sent today"

    def _show(self) -> None:
        standing = Standing.read(self._folder)
        if self._live.is_started:
            self._live.update(self._panel(standing), refresh=True)
            return
        now = self._clock()
        if (self._activity, standing.rank) == self._printed and now - self._printed_at < LINE_S:
            return
        self._printed = self._activity, standing.rank
        self._printed_at = now
        progress = [f"step {self._step:,}/{self._total_steps:,}"] if self._step else []
        self._print(" | ".join([f"{self._name}'s machine {self._activity}", *progress, standing.text, self._traffic()]))

    def _panel(self, standing: Standing) -> RenderableType:
        lines: list[RenderableType] = [
            Text.assemble((self._name, "bold"), f"  this machine {self._activity}"),
            Text.assemble((standing.text, "bold"), f"  {self._traffic()}"),
        ]
        if self._step:
            bar = Table.grid(padding=(0, 2))
            progress = ProgressBar(total=self._total_steps, completed=self._step, width=30)
            bar.add_row(progress, Text(f"the run is at step {self._step:,} of {self._total_steps:,}"))
            lines.append(bar)
        if standing.page:
            lines.append(Text(shorten(standing.page, 300), "cyan"))
        return Group(*lines)

    def _print(self, line: str) -> None:
        self._console.print(line)
