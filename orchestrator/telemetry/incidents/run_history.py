"""What the parts that follow incidents share."""

from __future__ import annotations

import contextlib
from collections import deque

from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.incidents.step_times import StepTimes

MAX_INCIDENTS = 1000
"""Of a run. The oldest are dropped first."""


class RunHistory:
    """Incidents in the order of their beginning, and who takes part in the run."""

    def __init__(self) -> None:
        self.incidents: deque[Incident] = deque(maxlen=MAX_INCIDENTS)
        self.dropped = 0
        self._untold: deque[Incident] = deque(maxlen=MAX_INCIDENTS)
        """Those that may still be news."""
        self.steps = StepTimes()
        self.joining: set[str] = set()
        """Participants that have no vote yet."""
        self.gone: set[str] = set()
        """Participants that do not come back."""
        self.partitioned: set[str] = set()
        """Participants that became silent together: this is one incident."""
        self.rolled_back_at = 0.0
        self.is_over = False
        """The last step is committed, so everybody leaves."""

    def add(self, incident: Incident) -> None:
        """Add an incident."""
        self.dropped += len(self.incidents) == MAX_INCIDENTS
        self.incidents.append(incident)
        self._untold.append(incident)

    def news(self, now: float) -> list[Incident]:
        """Return the incidents that a user should read now."""
        news = [incident for incident in self._untold if incident.is_news(now)]
        if news:
            self._untold = deque((one for one in self._untold if not one.is_settled), maxlen=MAX_INCIDENTS)
        return news

    def remove(self, incident: Incident) -> None:
        """Remove an incident, unless it was dropped already."""
        for incidents in (self.incidents, self._untold):
            with contextlib.suppress(ValueError):
                incidents.remove(incident)

    def effect(self, began: float, ended: float) -> str:
        """Return what an incident has cost, as the end of a sentence."""
        parts = [self.steps.delay(began, ended), "nothing lost" if self.rolled_back_at < began else ""]
        text = ", ".join(part for part in parts if part)
        return f"; {text}" if text else ""
