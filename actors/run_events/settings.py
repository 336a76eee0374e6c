"""The warning about a setting that a user has given, and that does not take effect."""

from __future__ import annotations

import json

from actors.run_events.base import RunEvent, Severity, event


@event("setting", Severity.WARNING)
class SettingNotApplied(RunEvent):
    """The run ignores a setting, or uses another value in its place."""

    setting: str
    given: str
    used: str
    """Empty if no value takes its place."""
    reason: str

    @classmethod
    def of(cls, setting: str, given: object, reason: str, used: object = None) -> SettingNotApplied:
        """Return the event with values as users write them."""
        return cls(setting, _written(given), "" if used is None else _written(used), reason)

    @property
    def sentence(self) -> str:
        outcome = f"becomes {self.used}" if self.used else "has no effect"
        return f"{self.setting}={self.given} {outcome}, because {self.reason}"

    @property
    def line(self) -> str:
        """The warning as a line to print, for a command that has no run to report it to."""
        return f"Warning: {self.sentence}."


def _written(value: object) -> str:
    """Format a value as a user would write it in a setting, on one line."""
    if isinstance(value, list):
        return f"[{', '.join(map(_written, value))}]"
    if isinstance(value, bool | dict):
        return json.dumps(value, default=str)
    if isinstance(value, float):
        return f"{value:.12g}"
    return " ".join(str(value).split()) or "''"
