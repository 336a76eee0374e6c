"""Progress displays: live on a terminal, one line for each step elsewhere."""

from __future__ import annotations

import math
import textwrap
import time
from collections.abc import Callable, Mapping, Sequence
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
from orchestrator.telemetry.format.text import count, duration, loss, margins, shorten, size, sparkline
from orchestrator.telemetry.incidents.absence_style import absences_in
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.incidents.waiting import waiting_for
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks.base import Sink
from orchestrator.telemetry.terminal.mesh_map import stage_map
from orchestrator.telemetry.terminal.progress_stats import ProgressStats
from sharding.plan.named_sums import EXPERT_LOAD

SYMBOLS = {Severity.INFO: "·", Severity.WARNING: "!", Severity.ERROR: "✗"}
"""The symbols that begin a line. They alone distinguish the severities."""
WAIT_INTERVAL_S = 20.0
"""The seconds between lines that say for whom a run waits."""
WAIT_TOLD_S = 3.0
"""A shorter wait of a hosted run gets no line."""
CALM_WAIT = "waiting a moment for the other members"
"""What the live display shows while nobody is called missing yet; see `AbsenceStyle.grace_s`."""
PLAIN_PHASES = ("waiting", "building")
"""After its first line, a member of a club reads only of these phases of a start. The others take a moment."""
COLOURS = {Severity.INFO: "", Severity.WARNING: "yellow", Severity.ERROR: "bold red"}
MAX_BOUNDARIES = 4
"""With more boundaries than this their mean and range are shown instead of each."""
MAX_BARS = 8


def incident_line(incident: Incident) -> str:
    """Return an incident on one line, without control characters."""
    return shorten(f"{SYMBOLS[incident.severity]} {incident.sentence}", 500)


def traceback_lines(incident: Incident) -> str:
    """Return an incident's traceback, indented so that no line of it passes for one of the run."""
    return textwrap.indent(incident.traceback, "    ")


def event_line(event: Event) -> str:
    """Return an event on one line, without control characters."""
    return shorten(f"{event.participant or 'run'}: {event.kind}: {event.detail}", 300)


def step_figures(record: CommitRecord) -> list[str]:
    """Return a step's learning rate, gradient norm and metrics. Of the layers' loads of experts, it has the largest."""
    figures = [f"lr {record.lr:.3g}"]
    if record.grad_norm is not None:
        figures.append(f"grad norm {record.grad_norm:.4g}")
    figures += [
        f"{shorten(name, 64)} {value:.4g}" for name, value in record.metrics if not name.startswith(EXPERT_LOAD)
    ]
    if loads := [value for name, value in record.metrics if name.startswith(EXPERT_LOAD)]:
        figures.append(f"largest expert load {max(loads):.3g}")
    return figures


class _Wait:
    """Follows for whom a run waits, and since when."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._began = clock()
        self._at_start = ""
        """For whom a club's run waits before it has started. That reaches a display as a phase."""
        self._grace_s = 0.0
        self._first_at = math.inf
        self._since = 0.0
        self.text = ""
        self.is_calm = False
        """Whether a club may only be changing its version: the host leaves the old run, and all find the new one."""

    @property
    def seconds(self) -> float:
        return self._clock() - self._since

    def is_too_early(self, phase: str) -> bool:
        """Whether a phase calls members of a club missing whose commands may still be starting again."""
        return bool(phase) and phase == self._at_start and self._clock() - self._began < self._grace_s

    def take(self, status: MeshStatus) -> None:
        absences = absences_in(status)
        self._grace_s = absences.grace_s
        if status.phase == RunPhase.STARTING:
            self._at_start = absences.expected_wait(status)
            self.text = ""
            return
        now = self._clock()
        self._first_at = min(self._first_at, now)
        if (text := waiting_for(status)) != self.text:
            self._since = now
        has_left = any(one.state == "left" and one.name in status.away for one in status.participants)
        changed_at = self._since if has_left and text else self._first_at
        self.is_calm = now - changed_at < self._grace_s
        self.text = text


class LineProgress:
    """Prints everything in order; see `Sink`."""

    def __init__(
        self,
        console: Console,
        steps: int = 0,
        *,
        verbose: bool = False,
        codec: Mapping[str, Any] | None = None,
        clock: Callable[[], float] = time.monotonic,
        is_plain: bool = False,
    ) -> None:
        self._is_plain = is_plain
        self._console = console
        self._verbose = verbose
        self._clock = clock
        self._stats = ProgressStats(steps, codec, clock)
        self._phase = ""
        self._phase_at = 0.0
        self._wait = _Wait(clock)
        self._is_pause_told = False

    def phase(self, text: str) -> None:
        """Print what is done before training starts. Who is awaited changes often, and is printed less often."""
        if self._is_plain and self._phase and not text.startswith(PLAIN_PHASES):
            return
        if self._wait.is_too_early(text):
            return
        what = text.partition(":")[0]
        now = self._clock()
        if text != self._phase and (what != self._phase.partition(":")[0] or now - self._phase_at > WAIT_INTERVAL_S):
            self._phase = text
            self._phase_at = now
            self._print(f"· {text}")

    def go_on(self, report: Report) -> None:
        """Continue after the steps of a report, without printing them."""
        before = self._stats.committed_steps
        self._stats.go_on(report)
        if (done := self._stats.committed_steps) != before:
            self._print(f"· the last step that this machine knows is {done}, with a loss of {loss(self._stats.loss)}")

    def commit(self, record: CommitRecord) -> None:
        """Print a step, unless that was done during its round of local steps."""
        is_printed = record.loss is not None and self._stats.uncommitted.get(record.step) == record.loss
        self._stats.add(record)
        parts = []
        if (record.tokens or record.loss is not None) and not is_printed:
            traffic = [f"boundaries {size(sum(record.boundary_bytes.values()))}"]
            traffic.append(f"averaging {size(record.averaging_bytes)}")
            if record.round is not None:
                steps = record.round[1] - record.round[0]
                ends = record.commit == record.round[1] and record.averaging_bytes  # single replicas average nothing
                traffic = [f"round of {steps} averaged, {size(steps * record.averaging_bytes)}"] if ends else []
            if self._is_plain:
                parts += self._step(record.step, record.loss)
            else:
                parts += self._step(record.step, record.loss, step_figures(record), traffic)
            parts += [margins(record.tally.figures())] if record.tally.pairs else []
        if record.validation_loss is not None:
            pairs = margins(record.validation_tally.figures(), ", ")
            when = "after step" if self._is_plain else "at commit"
            parts.append(f"validation {when} {record.step}: {loss(record.validation_loss)}{pairs}")
        if parts or not is_printed:
            self._print(" | ".join(parts))

    def status(self, status: MeshStatus) -> None:
        """Print the steps of a round of local steps as they are completed, and for whom a hosted run waits."""
        self._wait.take(status)
        if absences_in(status).narrates_waits and status.phase != RunPhase.STARTING:
            self._say_paused()
            self._say_waiting()
        self._stats.steps = status.total_steps or self._stats.steps
        self._stats.set_participants(status.participants)
        for step in self._stats.add_round(status.round_losses):
            self._print(" | ".join(self._step(step, status.round_losses[step])))

    def _say_paused(self) -> None:
        """Print once that steps have ceased, during the time in which nobody is called missing yet."""
        wait = self._wait
        is_training = 0 < self._stats.committed_steps < self._stats.steps
        if not wait.text:
            self._is_pause_told = False
        elif is_training and wait.is_calm and wait.seconds >= WAIT_TOLD_S and not self._is_pause_told:
            self._is_pause_told = True
            self._print(f"· the training is paused, {CALM_WAIT}")

    def _say_waiting(self) -> None:
        """Print a wait once, if it lasts: members need a moment to find each other."""
        text = self._wait.text
        if text != self._phase and self._wait.seconds >= WAIT_TOLD_S and not self._wait.is_calm:
            self._phase = text
            if text:
                self._print(f"· {text}")

    def _step(
        self, step: int, step_loss: float | None, figures: Sequence[str] = (), traffic: Sequence[str] = ()
    ) -> list[str]:
        stats = self._stats
        total = f"/{stats.steps}" if stats.steps else ""
        parts = [f"step {step + 1}{total}", f"loss {loss(step_loss)}", *figures]
        if stats.last is None:  # the speed is known with the first commit
            return parts
        left = [f"{duration(stats.remaining_s)} left"] if stats.remaining_s else []
        return [*parts, f"{count(stats.tokens_per_s)} tokens/s", *traffic, *left]

    def event(self, event: Event) -> None:
        """Print an event if the user wants details."""
        self._stats.add_event(event)
        if self._verbose:
            self._print(f"  {event_line(event)}")

    def incident(self, incident: Incident) -> None:
        """Print an incident."""
        self._print(incident_line(incident))
        if incident.traceback:
            self._print(traceback_lines(incident))

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Print the summary."""
        for line in self._stats.summary(outcome, failure, is_plain=self._is_plain):
            self._print(line)

    def _print(self, line: str) -> None:
        self._console.print(line)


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
        self._wait = _Wait(clock)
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
        status = self._status
        needed = CALM_WAIT if self._wait.text and self._wait.is_calm else self._wait.text
        if status is not None and status.phase == RunPhase.SERVING:
            title = Text(f"tessera {shorten(self._run_id, 26)}", "bold")
            doing = "answers" if self._is_plain else f"serving commit {status.commit}"
            title.append(f"  {doing}  {duration(self._clock() - self._began)}", "not bold")
            return Group(
                title, *[Text(shorten(needed, 300), "cyan")] * bool(needed), *self._weights.lines(), stage_map(status)
            )
        lines: list[RenderableType] = [self._bar(), *self._weights.lines()]
        last = self._stats.last
        if last is None and not self._stats.uncommitted:
            waited = Text(f"{duration(self._clock() - self._began)}  ", "dim", no_wrap=True, overflow="ellipsis")
            lines.append(waited.append(shorten(needed or self._phase, 300), "default"))
        else:
            lines.append(self._losses())
            if last is not None and not self._is_plain:
                lines += [Text("  ".join(step_figures(last)), no_wrap=True, overflow="ellipsis"), self._traffic(last)]
            if text := self._phase if status is None or status.phase == RunPhase.STARTING else needed:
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


def is_live(kind: str, console: Console) -> bool:
    """Whether the display for a value of `telemetry.progress` is redrawn in place."""
    return kind == "live" or (kind == "auto" and console.is_terminal and not console.is_dumb_terminal)


def make_progress(
    kind: str,
    console: Console,
    run_id: str = "",
    steps: int = 0,
    *,
    verbose: bool = False,
    codec: Mapping[str, Any] | None = None,
    is_plain: bool = False,
) -> Sink:
    """Return the display for a value of `telemetry.progress`. Raises ValueError for an unknown one.

    is_plain: it is for a member of a club, and leaves the protocol's figures out.
    """
    if kind not in ("live", "lines", "auto"):
        raise ValueError(f"telemetry.progress={kind} must be one of auto, live, lines.")
    if is_live(kind, console):
        return LiveProgress(console, run_id, steps, verbose=verbose, codec=codec, is_plain=is_plain)
    return LineProgress(console, steps, verbose=verbose, codec=codec, is_plain=is_plain)


class WeightBars:
    """Progress bars of the participants that download or quantise their weights. Any thread may call `lines`."""

    def __init__(self) -> None:
        self._working: dict[str, WeightsProgress] = {}

    def take(self, event: Event) -> None:
        """Move a participant's bar, or remove it when its work has ended."""
        if event.name in (WeightsProgress.__name__, SourceUnusable.__name__):
            working = {name: one for name, one in self._working.items() if name != event.participant}
            if event.name == WeightsProgress.__name__ and event.data["done_bytes"] < event.data["total_bytes"]:
                working[event.participant] = WeightsProgress(**event.data)
            self._working = working

    def lines(self) -> list[RenderableType]:
        """Return the bars; none if nobody is at work."""
        table = Table.grid(padding=(0, 2), expand=True)
        for ratio in (None, 1, None):
            table.add_column(no_wrap=True, ratio=ratio)
        for name, one in sorted(self._working.items())[:MAX_BARS]:
            left = f"  {duration(one.remaining_s)} left" if one.remaining_s else ""
            bar = ProgressBar(one.total_bytes, one.done_bytes)
            amount = f"{size(one.done_bytes)} of {size(one.total_bytes)}"
            table.add_row(Text(f"{shorten(name, 20)} {one.work}"), bar, Text(amount + left))
        return [table] if table.rows else []
