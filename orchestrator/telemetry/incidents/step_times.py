"""How much longer steps took because of an incident."""

from __future__ import annotations

import statistics
from collections import deque
from typing import NamedTuple

from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.incidents.incident import about

USUAL_STEPS = 10
"""Steps before an incident whose median duration is the usual one."""
MAX_STEPS = 1000
MIN_SHARE, MIN_S = 0.25, 0.5
"""A step counts as slow if it took longer than usual by this share of the usual time, and by this many seconds."""


class StepTime(NamedTuple):
    """What incidents need of a commit record."""

    step: int
    tokens: int
    seconds: float


class StepTimes:
    """Durations of the newest steps."""

    def __init__(self) -> None:
        self._steps: deque[tuple[int, float, float]] = deque(maxlen=MAX_STEPS)
        """Number of the step as the progress shows it, duration, and time of the commit."""

    @property
    def began(self) -> bool:
        """Whether a step is committed."""
        return bool(self._steps)

    def add(self, record: CommitRecord | StepTime, at: float) -> None:
        """Take a committed step; the last record of a run trains nothing and does not count."""
        if record.tokens:
            self._steps.append((record.step + 1, record.seconds, at))

    def delay(self, began: float, ended: float) -> str:
        """Say which steps took longer than usual between two times; empty if none did, or too little is known."""
        before = [seconds for _, seconds, at in self._steps if at <= began][-USUAL_STEPS:]
        if len(before) < 2:
            return ""
        usual = statistics.median(before)
        during = [(step, seconds - usual) for step, seconds, at in self._steps if at > began and at - seconds < ended]
        slow = [(step, extra) for step, extra in during if extra > max(MIN_S, MIN_SHARE * usual)]
        if not slow:
            return ""
        first, last = slow[0][0], slow[-1][0]
        steps = f"step {first}" if first == last else f"steps {first} to {last}"
        return f"{steps} took {about(sum(extra for _, extra in slow))} longer"
