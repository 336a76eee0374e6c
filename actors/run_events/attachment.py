"""A driver takes the place of one that has died."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("attached", Severity.INFO)
class DriverAttached(RunEvent):
    """The command has found its participants alive, and has started none."""

    participants: int
    """The number of this site's participants that have answered."""
    template = "the run has gone on without its driver, so this command attaches to its participants ({participants})"
