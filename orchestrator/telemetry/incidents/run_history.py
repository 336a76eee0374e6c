"""The state that the parts of the incident log share.

`Arrivals`, `Outages`, `Pauses` and `Notices` each turn some events into *incidents*, the sentences that the user reads.
They all add them to one `RunHistory`, and learn from it who is joining or gone. `StepTimes` lets an incident say how
much it has delayed the run.
"""

from __future__ import annotations

import contextlib
import statistics
from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.incidents.incident import Incident, about

USUAL_STEPS = 10
"""Steps before an incident whose median duration is the usual one."""
MAX_STEPS = 1000

# A step counts as slow if it took longer than usual by this share of the usual time, and by this many seconds.
MIN_SHARE = 0.25
MIN_S = 0.5

MAX_INCIDENTS = 1000
"""The most incidents of a run. The oldest are dropped first."""


class StepTime(NamedTuple):
    """What incidents need of a commit record."""

    step: int
    tokens: int
    seconds: float
    length: int = 1
    """The steps of the round of local steps that this record ends. Each has taken `seconds`, and they are one entry."""
    dropped_tokens: int = 0


class StepTimes:
    """Durations of the newest steps, to say how much longer they took because of an incident."""

    def __init__(self) -> None:
        self._steps: deque[tuple[range, float, float]] = deque(maxlen=MAX_STEPS)
        """Steps of a commit as the progress shows them, duration of each, and time of the commit."""
        self._under_way = 0
        """The step, from 0, in which an event has happened since the last commit was heard of."""

    @property
    def began(self) -> bool:
        """Whether a step is committed."""
        return bool(self._steps)

    @property
    def committed(self) -> int | None:
        """The number of the newest committed step, from 1; None without one."""
        return max(self._steps[-1][0][-1], self._under_way) if self._steps else self._under_way or None

    def note_under_way(self, step: int) -> None:
        """Note that a step, counted from 0, has begun.

        Commits are timed when they are polled, so the commit before this step may be handled after the step's events.
        """
        self._under_way = max(self._under_way, step)

    def add(self, record: CommitRecord | StepTime, at: float) -> None:
        """Take a committed step; the last record of a run trains nothing and does not count."""
        if record.tokens:
            self._under_way = 0
            length = record.length if isinstance(record, StepTime) else 1
            # The progress counts steps from 1, so these are the `length` steps up to record.step + 1.
            self._steps.append((range(record.step + 2 - length, record.step + 2), record.seconds, at))

    def delay(self, began: float, ended: float) -> str:
        """Say which steps took longer than usual between two times; empty if none did, or too little is known."""
        before = [seconds for _, seconds, at in self._steps if at <= began][-USUAL_STEPS:]
        if len(before) < 2:
            return ""
        usual = statistics.median(before)
        during = [
            (steps, len(steps) * (seconds - usual))
            for steps, seconds, at in self._steps
            if at > began and at - len(steps) * seconds < ended
        ]
        slow = [(steps, extra) for steps, extra in during if extra > max(MIN_S, MIN_SHARE * len(steps) * usual)]
        if not slow:
            return ""
        first = slow[0][0][0]
        last = slow[-1][0][-1]
        steps = f"step {first}" if first == last else f"steps {first} to {last}"
        return f"{steps} took {about(sum(extra for _, extra in slow))} longer"


class RunHistory:
    """Incidents in the order of their beginning, and who takes part in the run."""

    def __init__(self) -> None:
        self.incidents: deque[Incident] = deque(maxlen=MAX_INCIDENTS)
        self.dropped = 0
        self._untold: deque[Incident] = deque(maxlen=MAX_INCIDENTS)
        """The incidents that may still be news."""
        self.steps = StepTimes()
        self.joining: set[str] = set()
        """Participants that have no vote yet."""
        self.gone: set[str] = set()
        """Participants that do not come back."""
        self.partitioned: set[str] = set()
        """Participants that became silent together. The partition is one incident, so they get no outages of their own.
        """
        self.rolled_back_at = 0.0
        self.work_dropped_at = 0.0
        """When a round was last committed without some of its planned tokens."""
        self.is_over = False
        """Whether the last step is committed. Everybody then leaves, which is no incident."""
        self.is_stopping = False
        """Whether the run is being stopped. Participants with nothing to save then end at once, without announcing it.
        """

    def add(self, incident: Incident) -> None:
        """Add an incident that begins now."""
        incident.after_step = self.steps.committed
        if len(self.incidents) == MAX_INCIDENTS:
            self.dropped += 1
        self.incidents.append(incident)
        self._untold.append(incident)

    def add_past(self, incidents: Iterable[Incident], dropped: int) -> None:
        """Put the settled incidents of an earlier process before the others."""
        joined = [*incidents, *self.incidents]
        self.incidents = deque(joined, maxlen=MAX_INCIDENTS)
        self.dropped += dropped + len(joined) - len(self.incidents)

    def news(self, now: float) -> list[Incident]:
        """Return the incidents that a user should read now."""
        news = [incident for incident in self._untold if incident.is_news(now)]
        if news:
            self._untold = deque(
                (incident for incident in self._untold if not incident.is_settled), maxlen=MAX_INCIDENTS
            )
        return news

    def remove(self, incident: Incident) -> None:
        """Remove an incident, unless it was dropped already."""
        for incidents in (self.incidents, self._untold):
            with contextlib.suppress(ValueError):
                incidents.remove(incident)

    def effect(self, began: float, ended: float, *, committed: bool = True) -> str:
        """Return what an incident has cost, as the end of a sentence. It may cost more until a step is committed."""
        lost_at = max(self.rolled_back_at, self.work_dropped_at)
        parts = [self.steps.delay(began, ended), "nothing lost" if committed and lost_at < began else ""]
        text = ", ".join(part for part in parts if part)
        return f"; {text}" if text else ""
