"""Run events about outputs of the telemetry, such as wandb or the journal of events, that fail or fall behind."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("telemetry", Severity.WARNING)
class TelemetryOutputFailed(RunEvent):
    """One output of the telemetry raised an error and is disabled. The run continues."""

    output: str
    error: str
    template = "{output} is disabled: {error}"


@event("telemetry", Severity.WARNING)
class TelemetryOutputDelayed(RunEvent):
    """One output of the telemetry cannot write at the moment, as on a full disk. Reported once for each output."""

    output: str
    error: str
    template = "{output} cannot be written and is tried again: {error}"


@event("telemetry", Severity.WARNING)
class EventsSkipped(RunEvent):
    """The journal of events has had its lines for the day."""

    lines: int
    hours: float
    template = "events.jsonl takes {lines:,} events a day, and lacks those of the next {hours:.1f} hours"
