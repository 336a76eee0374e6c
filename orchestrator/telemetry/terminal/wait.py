"""For whom a run waits, and whether a display should say so yet.

In a club, members restart their commands when the run changes, so a short absence is normal. For a grace period after a
start or a departure, the wait is *calm*: the progress displays do not name anybody as missing yet. Other runs have no
grace period.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from actors.interface.status import MeshStatus, RunPhase
from orchestrator.telemetry.incidents.absence_style import absences_in
from orchestrator.telemetry.incidents.waiting import waiting_for

CALM_WAIT = "waiting a moment for the other members"
"""What the live display shows while nobody is called missing yet; see `AbsenceStyle.grace_s`."""


class Wait:
    """Follows for whom a run waits, and since when."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._began = clock()
        self._at_start = ""
        """For whom a club's run waits before it has started. That reaches a display as a phase."""
        self._grace_s = 0.0
        self._first_at = math.inf
        """When the first status after the run's start arrived."""
        self._since = 0.0
        """When `text` last changed."""
        self.text = ""
        """The sentence of `waiting_for`; empty while the run starts, or waits for nothing."""
        self.is_calm = False
        """Whether the grace period lasts. A club may only be changing its version: its host leaves the old run, and all
        find the new one."""

    @property
    def seconds(self) -> float:
        """The time for which the run has waited for the same participants."""
        return self._clock() - self._since

    def is_too_early(self, phase: str) -> bool:
        """Whether a phase calls members of a club missing whose commands may still be starting again."""
        return bool(phase) and phase == self._at_start and self._clock() - self._began < self._grace_s

    def take(self, status: MeshStatus) -> None:
        """Follow the newest status."""
        absences = absences_in(status)
        self._grace_s = absences.grace_s
        if status.phase == RunPhase.STARTING:
            self._at_start = absences.expected_wait(status)
            self.text = ""
            return
        now = self._clock()
        self._first_at = min(self._first_at, now)
        if (text := waiting_for(status)) != self.text:
            self._since = now
        # The grace period counts from the start of this wait if a member has left in order, else from the run's start.
        has_left = any(member.state == "left" and member.name in status.away for member in status.participants)
        changed_at = self._since if has_left and text else self._first_at
        self.is_calm = now - changed_at < self._grace_s
        self.text = text
