"""When a lab's job gives its nodes back, and for which start it then requeues.

Most absences of other labs are short. So a job at first waits as long as it may, and requeues at once: if its nodes
then come straight back, nobody else has wanted them. It becomes thrifty once the run has stalled for hours, or from the
beginning if `mesh.idle_limit_s` is set.

A thrifty job waits briefly, and asks its scheduler for the next *common start*: a multiple of a period in Unix time,
which all labs compute without talking. Their clocks have to agree to well within the idle limit.

A common start only makes a job eligible. One that its queue has kept longer would find the others gone each time, so
it stays until they are back. And nodes that a job gives back cost it another wait in its queue. So it keeps them for as
long as the longest of its recent waits there: without that, labs whose queues take hours would hardly ever meet.

Centres kill jobs whose GPUs are idle, commonly after two hours, and such a job is not requeued. So `mesh.max_idle_s`
ends every wait. Behind slow queues, that makes a stall expensive: the labs that have waited leave too, and then need
half a day to meet again. Requeuing early to stagger the jobs' ends hardly helps; see benchmarks/studies/plans.md.

By default, a job becomes thrifty after 12 hours without a step, and then waits ten minutes. Its recent waits are the
last five.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from actors.interface.config import MeshSettings

PATIENT_PERIODS = 12
"""For this many periods of the common starts, a stalled run is expected to go on at any moment."""
_THRIFTY_SHARE = 1 / 6
"""After that, a job without `mesh.idle_limit_s` waits for this share of each period."""
MAX_STALLED_PERIODS = 168
MAX_FRUITLESS_STARTS = 24
"""After both of these without a step, a job stays out of the queue until its user releases it. Either alone would hold
a job whose partners are away for a weekend, or whose own queue takes days."""
REMEMBERED_QUEUES = 5
"""A single wait in the queue says little about the next one, so a job goes by this many."""
BUSY_S = 900.0
"""A job counts as idle until it sees its first step, or until all labs have been there for this long."""


@dataclass(frozen=True)
class Wait:
    """Tell the user of a wait that begins, or that is now for others."""

    awaited: str
    until: float


@dataclass(frozen=True)
class Requeue:
    """Give the nodes back, and ask for new ones from a time on."""

    awaited: str
    begin: float


@dataclass(frozen=True)
class Hold:
    """Give the nodes back, and ask for no new ones."""

    awaited: str


Effect = Wait | Requeue | Hold


def next_common_start(now: float, period_s: float) -> float:
    """Return the first common start after a Unix time."""
    return (math.floor(now / period_s) + 1) * period_s


class IdleRule:
    """Decides for one attempt of a job. It has no clock, and does nothing further after `Requeue` or `Hold`.

    Args:
        mesh: has the limits, and the period of the common starts.
        queued_s: the time from the job's becoming eligible to its start.
        fruitless_starts: the attempts in a row before this one that have seen no step.
        recent_queues_s: the `queued_s` of the job's attempts so far, this one last.
        idle_since: that of the rule before, if the attempt's command has started again.
        stalled_since: that of the rule before, also of an earlier attempt.
    """

    def __init__(
        self,
        mesh: MeshSettings,
        *,
        queued_s: float = 0.0,
        fruitless_starts: int = 0,
        recent_queues_s: Sequence[float] = (),
        idle_since: float = math.inf,
        stalled_since: float = math.inf,
    ) -> None:
        self.idle_since = idle_since
        """The time since which the GPUs have done no work worth mentioning; infinite while they work."""
        self.stalled_since = stalled_since
        """The same over all attempts since the job was last held."""
        self._max_idle_s = mesh.max_idle_s or math.inf
        self._period_s = mesh.common_start_s
        self._limit_s = mesh.idle_limit_s or _THRIFTY_SHARE * self._period_s
        self._patience_s = 0.0 if mesh.idle_limit_s else PATIENT_PERIODS * self._period_s
        self._waits_for_ever = not (mesh.idle_limit_s or mesh.max_idle_s)
        self._longest_queue_s = max(recent_queues_s[-REMEMBERED_QUEUES:], default=0.0)
        self._has_slow_queue = self._longest_queue_s > self._period_s
        self._is_late = queued_s > self._limit_s / 2
        self._fruitless_starts = fruitless_starts + 1
        self._awaited = ""
        self._deadline = math.inf
        self._complete_since = math.inf
        self._has_stepped = False
        self._has_left = False

    def handle(self, now: float, awaited: str, *, has_stepped: bool = False) -> list[Effect]:
        """Take what the job sees at a Unix time, about once a second.

        Args:
            now: in seconds.
            awaited: says whose absence keeps the run from going on. Empty while all are there, also if they load.
            has_stepped: whether this attempt has seen a step committed.
        """
        if has_stepped and not self._has_stepped:
            self._has_stepped = True
            self._is_late = False
            self._fruitless_starts = 0
            self.idle_since = self.stalled_since = math.inf
        if now >= self._complete_since + BUSY_S:
            self.idle_since = math.inf
            if has_stepped:
                self.stalled_since = math.inf
        self._complete_since = math.inf if awaited else min(self._complete_since, now)
        is_news = awaited != self._awaited
        self._awaited = awaited
        if self._has_left or not awaited:
            self._deadline = math.inf
            return []
        if self._waits_for_ever:
            return []
        if self._deadline == math.inf:
            self.idle_since = min(self.idle_since, now)
            self.stalled_since = min(self.stalled_since, now)
            self._deadline = self._end_of_wait(now)
        if now < self._deadline:
            return [Wait(awaited, self._deadline)] if is_news else []
        self._has_left = True
        if self._is_hopeless(now, MAX_FRUITLESS_STARTS):
            self.stalled_since = math.inf
            return [Hold(awaited)]
        if self._is_patient(now) or self._has_slow_queue:  # a slow one would miss the common start, and only come later
            return [Requeue(awaited, now)]
        return [Requeue(awaited, next_common_start(now, self._period_s))]

    def _is_patient(self, now: float) -> bool:
        return now < self.stalled_since + self._patience_s

    def _is_hopeless(self, now: float, starts: int) -> bool:
        return self._fruitless_starts >= starts and now >= self.stalled_since + MAX_STALLED_PERIODS * self._period_s

    def _end_of_wait(self, since: float) -> float:
        if self._is_hopeless(since, MAX_FRUITLESS_STARTS + 1):  # its time limit may always come before its idle limit
            return since
        latest = self.idle_since + self._max_idle_s
        if self._is_patient(since):
            return latest
        # A job that stayed for a whole period would leave just as the others come.
        meeting_s = min(self._limit_s, self._period_s / 2)
        end = since + max(self._limit_s, self._longest_queue_s)
        if self._is_late:
            end = max(end, next_common_start(since, self._period_s) + meeting_s)
        end = min(end, latest)
        # A job that left just before a common start might not be back for it.
        nearest = next_common_start(end + meeting_s / 2, self._period_s) - self._period_s
        if nearest + meeting_s <= latest:
            return max(end, nearest + meeting_s)
        # It cannot stay for that meeting, so it leaves in time to return for it, if its queue allows that.
        in_time = nearest - meeting_s / 2
        return latest if self._has_slow_queue or in_time <= since else in_time
