"""Progress as a display that is redrawn in place."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from actors.interface.status import Event, MeshStatus
from actors.run_events.base import Severity
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.format.text import count, duration, loss, shorten, size, sparkline
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.terminal.lines import event_line, incident_line
from orchestrator.telemetry.terminal.mesh_map import stage_map
from orchestrator.telemetry.terminal.progress_stats import ProgressStats

COLOURS = {Severity.INFO: "", Severity.WARNING: "yellow", Severity.ERROR: "bold red"}
MAX_BOUNDARIES = 4
"""With more boundaries than this their mean and range are shown instead of each."""


class LiveProgress:
    """Shows progress bar, losses, speed, traffic, and the stages; see `Sink`.

    rich draws it in its own thread. An error there would end that thread silently. It is raised by the next call
    instead, so that the caller disables the display.
    """

    def __init__(
        self,
        console: Console,
        run_id: str = "",
        steps: int = 0,
        *,
        verbose: bool = False,
        codec: Mapping[str, Any] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._run_id, self._phase, self._verbose = run_id, "starting", verbose
        self._stats = ProgressStats(steps, codec, clock)
        self._status: MeshStatus | None = None
        self._clock, self._began = clock, clock()
        self._error: Exception | None = None
        self._closed = False
        self._live = Live(
            console=console,
            refresh_per_second=4,
            get_renderable=self._render,
            redirect_stdout=False,  # what others print goes to a file, see `others_write_to`
            redirect_stderr=False,
        )
        self._live.start()

    def phase(self, text: str) -> None:
        """Show what is done before training starts."""
        self._check()
        self._phase = text

    def commit(self, record: CommitRecord) -> None:
        """Show a step."""
        self._check()
        self._stats.add(record)

    def status(self, status: MeshStatus) -> None:
        """Show the mesh."""
        self._check()
        self._status = status
        self._stats.set_participants(status.participants)
        self._stats.add_round(status.round_losses)

    def event(self, event: Event) -> None:
        """Print an event above the display if the user wants details."""
        self._check()
        self._stats.add_event(event)
        if self._verbose:
            self._live.console.print(Text(f"  {event_line(event)}", "dim"))

    def incident(self, incident: Incident) -> None:
        """Print an incident above the display, where it stays."""
        self._check()
        symbol, _, sentence = incident_line(incident).partition(" ")
        line = Table.grid(padding=(0, 1))  # further lines are indented
        line.add_row(symbol, Text(sentence), style=COLOURS[incident.severity])
        self._live.console.print(line)

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Stop redrawing and print the summary. Further calls do nothing."""
        if self._closed:
            return
        self._closed = True
        self._live.stop()
        for line in self._stats.summary(outcome, failure):
            self._live.console.print(line, highlight=False, markup=False)

    def _check(self) -> None:
        if self._error is not None:
            error, self._error = self._error, None
            raise error

    def _render(self) -> RenderableType:
        try:
            return self._picture()
        except Exception as error:  # the next call raises it in the caller's thread
            self._error = error
            return Text(f"display: {type(error).__name__}", "red")

    def _picture(self) -> RenderableType:
        lines: list[RenderableType] = [self._bar()]
        last = self._stats.last
        if last is None and not self._stats.uncommitted:
            waited = Text(f"{duration(self._clock() - self._began)}  ", "dim", no_wrap=True, overflow="ellipsis")
            lines.append(waited.append(self._phase, "default"))
        else:
            lines += [self._losses(), *([] if last is None else [self._traffic(last)])]
        if self._status is not None:
            lines.append(stage_map(self._status))
        return Group(*lines)

    def _bar(self) -> RenderableType:
        stats = self._stats
        table = Table.grid(padding=(0, 2), expand=True)
        table.add_column(no_wrap=True)
        table.add_column(ratio=1)
        table.add_column(no_wrap=True, justify="right")
        right = f"{stats.complete_steps}/{stats.steps} steps" if stats.steps else f"{stats.complete_steps} steps"
        if stats.remaining_s:
            right += f"  {duration(stats.remaining_s)} left"
        bar = ProgressBar(total=max(1, stats.steps), completed=stats.complete_steps)
        table.add_row(Text(f"tessera {shorten(self._run_id, 26)}", "bold"), bar, Text(right))
        return table

    def _losses(self) -> Text:
        line = Text(no_wrap=True, overflow="ellipsis")
        line.append("loss ", "dim").append(loss(self._stats.loss), "bold").append(" ")
        line.append(sparkline(self._stats.sampled_losses(), 20), "cyan")
        line.append("  validation ", "dim").append(loss(self._stats.validation), "bold")
        return line.append("  ").append(f"{count(self._stats.tokens_per_s)} tokens/s", "bold")

    def _traffic(self, last: CommitRecord) -> Text:
        line = Text(no_wrap=True, overflow="ellipsis")
        line.append("per step: ", "dim").append(boundary_text(last.boundary_bytes))
        line.append("  averaging ", "dim").append(size(last.averaging_bytes))
        return line.append("  control ", "dim").append(size(last.control_bytes))


def boundary_text(sent: dict[int, int]) -> str:
    """Return the bytes over each boundary, or their mean and range if there are many."""
    if not sent:
        return "no boundaries"
    if len(sent) <= MAX_BOUNDARIES:
        return "  ".join(f"{b}→{b + 1} {size(n)}" for b, n in sorted(sent.items()))
    mean = sum(sent.values()) / len(sent)
    return f"{len(sent)} boundaries {size(mean)} each ({size(min(sent.values()))}–{size(max(sent.values()))})"
