"""Progress as one line for each step, for logs and pipes."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

from rich.console import Console

from actors.interface.status import Event, MeshStatus
from actors.run_events.base import Severity
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.format.text import count, duration, loss, shorten, size
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.terminal.progress_stats import ProgressStats

SYMBOLS = {Severity.INFO: "·", Severity.WARNING: "!", Severity.ERROR: "✗"}
"""Before a line. They alone distinguish the severities."""
WAIT_INTERVAL_S = 20.0
"""Between lines that say for whom a run waits."""


def incident_line(incident: Incident) -> str:
    """Return an incident on one line, without control characters."""
    return shorten(f"{SYMBOLS[incident.severity]} {incident.sentence}", 500)


def event_line(event: Event) -> str:
    """Return an event on one line, without control characters."""
    return shorten(f"{event.participant or 'run'}: {event.kind}: {event.detail}", 300)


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
    ) -> None:
        self._console, self._verbose, self._clock = console, verbose, clock
        self._stats = ProgressStats(steps, codec, clock)
        self._phase, self._phase_at = "", 0.0

    def phase(self, text: str) -> None:
        """Print what is done before training starts. Who is awaited changes often, and is printed less often."""
        what, now = text.partition(":")[0], self._clock()
        if text != self._phase and (what != self._phase.partition(":")[0] or now - self._phase_at > WAIT_INTERVAL_S):
            self._phase, self._phase_at = text, now
            self._print(f"· {text}")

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
                ends = record.commit == record.round[1]
                traffic = [f"round of {steps} averaged, {size(steps * record.averaging_bytes)}"] if ends else []
            parts += self._step(record.step, record.loss, traffic)
        if record.validation_loss is not None:
            parts.append(f"validation at commit {record.step}: {loss(record.validation_loss)}")
        if parts or not is_printed:
            self._print(" | ".join(parts))

    def status(self, status: MeshStatus) -> None:
        """Print the steps of a round of local steps as they are completed."""
        self._stats.set_participants(status.participants)
        for step in self._stats.add_round(status.round_losses):
            self._print(" | ".join(self._step(step, status.round_losses[step], [])))

    def _step(self, step: int, step_loss: float | None, traffic: list[str]) -> list[str]:
        stats = self._stats
        total = f"/{stats.steps}" if stats.steps else ""
        parts = [f"step {step + 1}{total}", f"loss {loss(step_loss)}"]
        if stats.last is None:  # the speed is known with the first commit
            return parts
        return [*parts, f"{count(stats.tokens_per_s)} tokens/s", *traffic, f"{duration(stats.remaining_s)} left"]

    def event(self, event: Event) -> None:
        """Print an event if the user wants details."""
        self._stats.add_event(event)
        if self._verbose:
            self._print(f"  {event_line(event)}")

    def incident(self, incident: Incident) -> None:
        """Print an incident."""
        self._print(incident_line(incident))

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Print the summary."""
        for line in self._stats.summary(outcome, failure):
            self._print(line)

    def _print(self, line: str) -> None:
        self._console.print(line, highlight=False, soft_wrap=True, markup=False)
