"""The progress display for a terminal, which is redrawn in place.

`Telemetry`'s calls only update the state, and rich's thread draws it four times a second. Incidents are printed above
the display, where they stay. With `is_plain`, as for the members of a club, the figures of the protocol are left out.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from actors.interface.status import Event, MeshStatus, RunPhase
from actors.run_events.base import Severity
from actors.run_events.weights import SourceUnusable, WeightsProgress
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.format.text import count, duration, loss, shorten, size, sparkline
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks.kinds import ProgressDisplay
from orchestrator.telemetry.terminal.lines import event_line, incident_line, step_figures, traceback_lines
from orchestrator.telemetry.terminal.mesh_map import stage_map
from orchestrator.telemetry.terminal.progress_stats import ProgressStats
from orchestrator.telemetry.terminal.wait import CALM_WAIT, Wait

COLOURS = {Severity.INFO: "", Severity.WARNING: "yellow", Severity.ERROR: "bold red"}
MAX_BOUNDARIES = 4
"""With more boundaries than this their mean and range are shown instead of each."""
MAX_BARS = 8


class LiveProgress(ProgressDisplay):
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
        is_plain: bool = False,
    ) -> None:
        self._is_plain = is_plain
        self._run_id = run_id
        self._phase = "starting"
        self._verbose = verbose
        self._stats = ProgressStats(steps, codec, clock)
        self._status: MeshStatus | None = None
        self._clock = clock
        self._began = clock()
        self._wait = Wait(clock)
        self._error: Exception | None = None
        self._closed = False
        self._weights = WeightBars()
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
        self._phase = CALM_WAIT if self._wait.is_too_early(text) else text

    def go_on(self, report: Report) -> None:
        """Continue after the steps of a report."""
        self._stats.go_on(report)

    def commit(self, record: CommitRecord) -> None:
        """Show a step."""
        self._check()
        self._phase = ""
        self._stats.add(record)

    def status(self, status: MeshStatus) -> None:
        """Show the mesh."""
        self._check()
        self._wait.take(status)
        self._status = status
        self._stats.steps = status.total_steps or self._stats.steps
        self._stats.set_participants(status.participants)
        self._stats.add_round(status.round_losses)

    def event(self, event: Event) -> None:
        """Print an event above the display if the user wants details."""
        self._check()
        self._stats.add_event(event)
        self._weights.take(event)
        if self._verbose:
            self._live.console.print(Text(f"  {event_line(event)}", "dim"), soft_wrap=False)

    def incident(self, incident: Incident) -> None:
        """Print an incident above the display, where it stays."""
        self._check()
        symbol, _, sentence = incident_line(incident).partition(" ")
        line = Table.grid(padding=(0, 1))  # further lines are indented
        line.add_row(symbol, Text(sentence), style=COLOURS[incident.severity])
        self._live.console.print(line)
        if incident.traceback:
            self._live.console.print(Text(traceback_lines(incident)), soft_wrap=True)

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Stop redrawing and print the summary. Further calls do nothing."""
        if self._closed:
            return
        self._closed = True
        self._live.stop()
        for line in self._stats.summary(outcome, failure, is_plain=self._is_plain):
            self._live.console.print(line, soft_wrap=False)

    def _check(self) -> None:
        """Raise the error that the drawing thread has met, if any."""
        if self._error is not None:
            error = self._error
            self._error = None
            raise error

    def _render(self) -> RenderableType:
        try:
            return self._picture()
        except Exception as error:  # the next call raises it in the caller's thread
            self._error = error
            return Text(f"display: {type(error).__name__}", "red")

    def _picture(self) -> RenderableType:
        """Build the whole display from the present state.

        A run that serves shows a title in place of the bar. Before its first step, a training shows the bar and what it
        waits for. After that it shows the losses and, unless `is_plain`, the traffic. The map of the stages is last.
        """
        status = self._status
        needed = CALM_WAIT if self._wait.text and self._wait.is_calm else self._wait.text
        if status is not None and status.phase == RunPhase.SERVING:
            title = Text(f"tessera {shorten(self._run_id, 26)}", "bold")
            doing = "answers" if self._is_plain else f"serving commit {status.commit}"
            title.append(f"  {doing}  {duration(self._clock() - self._began)}", "not bold")
            waiting = [Text(shorten(needed, 300), "cyan")] if needed else []
            return Group(title, *waiting, *self._weights.lines(), stage_map(status))
        lines: list[RenderableType] = [self._bar(), *self._weights.lines()]
        last = self._stats.last
        if last is None and not self._stats.uncommitted:
            waited = Text(f"{duration(self._clock() - self._began)}  ", "dim", no_wrap=True, overflow="ellipsis")
            lines.append(waited.append(shorten(needed or self._phase, 300), "default"))
        else:
            lines.append(self._losses())
            if last is not None and not self._is_plain:
                lines += [Text("  ".join(step_figures(last)), no_wrap=True, overflow="ellipsis"), self._traffic(last)]
            is_starting = status is None or status.phase == RunPhase.STARTING
            text = self._phase if is_starting else needed
            if text:
                lines.append(Text(shorten(text, 300), "cyan"))
        if self._status is not None:
            lines.append(stage_map(self._status))
        return Group(*lines)

    def _bar(self) -> RenderableType:
        stats = self._stats
        if self._is_plain and not stats.steps:  # it only answers
            return Text(f"tessera {shorten(self._run_id, 26)}", "bold")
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
        if self._status is not None and (standstill := self._status.standstill) is not None:
            return line.append("  ").append(f"no step for {duration(standstill.seconds)}", "bold yellow")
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


class WeightBars:
    """Progress bars of the participants that download or quantise their weights. Any thread may call `lines`."""

    def __init__(self) -> None:
        self._working: dict[str, WeightsProgress] = {}

    def take(self, event: Event) -> None:
        """Move a participant's bar, or remove it when its work has ended."""
        if event.name in (WeightsProgress.__name__, SourceUnusable.__name__):
            working = {name: work for name, work in self._working.items() if name != event.participant}
            if event.name == WeightsProgress.__name__ and event.data["done_bytes"] < event.data["total_bytes"]:
                working[event.participant] = WeightsProgress(**event.data)
            self._working = working

    def lines(self) -> list[RenderableType]:
        """Return the bars; none if nobody is at work."""
        table = Table.grid(padding=(0, 2), expand=True)
        for ratio in (None, 1, None):
            table.add_column(no_wrap=True, ratio=ratio)
        for name, progress in sorted(self._working.items())[:MAX_BARS]:
            left = f"  {duration(progress.remaining_s)} left" if progress.remaining_s else ""
            bar = ProgressBar(progress.total_bytes, progress.done_bytes)
            amount = f"{size(progress.done_bytes)} of {size(progress.total_bytes)}"
            table.add_row(Text(f"{shorten(name, 20)} {progress.work}"), bar, Text(amount + left))
        return [table] if table.rows else []
