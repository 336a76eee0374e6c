"""Run events that only a sealed store raises."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("trustees", Severity.WARNING)
class ProofNotStored(RunEvent):
    """A decision that trustees will need is not in the store."""

    participant: str
    error: str
    template = "{participant} cannot store a decision for the trustees, and tries again: {error}"
