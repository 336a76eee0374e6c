"""Run events about upgrades."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("level", Severity.INFO)
class LevelRaised(RunEvent):
    """A decision has raised the level of the protocol."""

    level: int
    template = "the run goes on at level {level}"


@event("level", Severity.WARNING)
class ReleaseUnfit(RunEvent):
    """Another participant does not speak the run's level."""

    participant: str
    newest: int
    level: int
    template = "{participant} cannot take part: its release has level {newest}, and the run is at level {level}"


@event("level", Severity.WARNING)
class LevelClaimed(RunEvent):
    """A participant whose word is no proof says that this one needs another release."""

    participant: str
    advice: str
    template = "{participant} says that {advice}"
