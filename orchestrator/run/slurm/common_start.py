"""How long a lab's job waits for absent labs, and for which start it then requeues.

A run whose stages have one lab each needs all jobs at once, and independent queues rarely overlap. So a job that has
waited in vain asks its scheduler for the next *common start*: a multiple of a period in Unix time, which all labs
compute without talking. Their clocks have to agree to well within the idle limit.

A common start only makes a job eligible. One that its queue has kept longer would find the others gone each time, so
it stays until they are back. And nodes that a job gives back cost it another wait in its queue. So it keeps them for as
long as the longest of its recent waits there: without that, labs whose queues take hours would hardly ever meet.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

MAX_FRUITLESS_STARTS = 24
"""After this many starts in a row without a step, a job stays out of the queue until its user releases it."""
REMEMBERED_QUEUES = 5
"""A single wait in the queue says little about the next one, so a job goes by this many."""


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
        limit_s: `mesh.idle_limit_s`, above 0.
        period_s: `mesh.common_start_s`.
        queued_s: the time from the job's becoming eligible to its start.
        fruitless_starts: the attempts in a row before this one that have seen no step.
        recent_queues_s: the `queued_s` of the job's attempts so far, this one last.
    """

    def __init__(
        self,
        limit_s: float,
        period_s: float,
        *,
        queued_s: float = 0.0,
        fruitless_starts: int = 0,
        recent_queues_s: Sequence[float] = (),
    ) -> None:
        self._limit_s = limit_s
        self._period_s = period_s
        self._longest_queue_s = max(recent_queues_s[-REMEMBERED_QUEUES:], default=0.0)
        self._is_late = queued_s > limit_s / 2
        self._fruitless_starts = fruitless_starts + 1
        self._awaited = ""
        self._deadline = math.inf
        self._has_left = False

    def handle(self, now: float, awaited: str, *, has_stepped: bool = False) -> list[Effect]:
        """Take what the job sees at a Unix time, about once a second.

        Args:
            now: in seconds.
            awaited: says whose absence keeps the run from going on. Empty while all are there, also if they load.
            has_stepped: whether this attempt has seen a step committed.
        """
        if has_stepped:
            self._is_late = False
            self._fruitless_starts = 0
        is_news = awaited != self._awaited
        self._awaited = awaited
        if self._has_left or not awaited:
            self._deadline = math.inf
            return []
        if self._deadline == math.inf:
            self._deadline = self._end_of_wait(now)
        if now < self._deadline:
            return [Wait(awaited, self._deadline)] if is_news else []
        self._has_left = True
        if self._fruitless_starts >= MAX_FRUITLESS_STARTS:
            return [Hold(awaited)]
        return [Requeue(awaited, next_common_start(now, self._period_s))]

    def _end_of_wait(self, since: float) -> float:
        if self._fruitless_starts > MAX_FRUITLESS_STARTS:  # its time limit has always come before its idle limit
            return since
        # A job that stayed for a whole period would leave just as the others come.
        meeting_s = min(self._limit_s, self._period_s / 2)
        end = since + max(self._limit_s, self._longest_queue_s)
        if self._is_late:
            end = max(end, next_common_start(since, self._period_s) + meeting_s)
        # A job that left just before a common start might not be back for it.
        nearest = next_common_start(end + meeting_s / 2, self._period_s) - self._period_s
        return max(end, nearest + meeting_s)
