"""Run events about contributors whose work is not trusted."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("left-out", Severity.WARNING)
class WorkLeftOut(RunEvent):
    """A member's work of a round does not count. The leader and that member both report it."""

    step: int
    participant: str
    reason: str
    template = "the round from step {step} goes on without {participant}: {reason}"
