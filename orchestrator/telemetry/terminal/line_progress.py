"""The progress display for logs and pipes, with one line for each step.

`Telemetry` calls it like any other output. A *phase* is a text about what happens before the training, such as who is
awaited. With `is_plain`, as for the members of a club, the figures of the protocol are left out. A *hosted* run is a
club's, whose members come and go, so its waits are printed only if they last; see `Wait`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rich.console import Console

from actors.interface.status import Event, MeshStatus, RunPhase
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.format.text import count, duration, loss, margins, size
from orchestrator.telemetry.incidents.absence_style import absences_in
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks.kinds import ProgressDisplay
from orchestrator.telemetry.terminal.lines import event_line, incident_line, step_figures, traceback_lines
from orchestrator.telemetry.terminal.progress_stats import ProgressStats
from orchestrator.telemetry.terminal.wait import CALM_WAIT, Wait

WAIT_INTERVAL_S = 20.0
"""The seconds between lines that say for whom a run waits."""
WAIT_TOLD_S = 3.0
"""A shorter wait of a hosted run gets no line."""
PLAIN_PHASES = ("waiting", "building")
"""After its first line, a member of a club reads only of these phases of a start. The others take a moment."""


class LineProgress(ProgressDisplay):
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
        self._wait = Wait(clock)
        self._is_pause_told = False

    def phase(self, text: str) -> None:
        """Print what is done before training starts. Who is awaited changes often, and is printed less often."""
        if self._is_plain and self._phase and not text.startswith(PLAIN_PHASES):
            return
        if self._wait.is_too_early(text):
            return
        topic = text.partition(":")[0]
        now = self._clock()
        is_other_topic = topic != self._phase.partition(":")[0]
        if text != self._phase and (is_other_topic or now - self._phase_at > WAIT_INTERVAL_S):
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
        """Print a step, unless that was done during its round of local steps.

        With local steps, `status` prints each step as it completes, before the round is committed. The round's traffic
        is shown only with its last step. The run's closing record has only a validation.
        """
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
        """Print once that the training is paused, without names, while the wait `is_calm` (in its grace period)."""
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
