"""Run events of serving."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("checkpoint", Severity.WARNING)
class PublishedNotLoaded(RunEvent):
    """A participant that trains cannot load the checkpoint that is to answer meanwhile. It tries again."""

    participant: str
    commit: int
    reason: str
    template = "{participant} cannot answer requests with the model of step {commit} yet: {reason}"
