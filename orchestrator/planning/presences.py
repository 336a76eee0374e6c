"""Which labs have their GPUs at once, by a draw of their queues.

The labs are not independent: a job that waits for others gives its GPUs back as `IdleRule` says, and is then away
for another wait in its queue.
"""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from functools import cache

from actors.interface.config import MeshSettings
from orchestrator.slurm.common_start import REMEMBERED_QUEUES, Hold, IdleRule, Requeue, Wait

JOB_HOURS = 12
"""The labs' jobs are assumed to last this long."""
HELD_S = 86_400.0
"""A user is assumed to release a held job after a day."""
DRAWN_JOBS = 16_000
"""With four labs, another draw of so many jobs moves a speed by about 2 %."""


@dataclass(frozen=True)
class Presences[Lab]:
    """The result of a draw."""

    shares: Mapping[frozenset[Lab], float]
    """The share of the time in which just these labs are present."""
    changes: Mapping[tuple[frozenset[Lab], frozenset[Lab]], float]
    """How often per second one set of labs follows on another."""


class _Job:
    """The attempts of one lab's job. Its waits in the queue are exponential, and leave a busy job its share of time."""

    def __init__(self, number: int, share: float, mesh: MeshSettings, notice_s: float) -> None:
        self._mesh = mesh
        self._notice_s = notice_s
        self._random = random.Random(number)
        self._mean_queue_s = 3600 * JOB_HOURS * (1 / share - 1)
        self._queues_s: list[float] = []
        self._fruitless_starts = 0
        self._stalled_since = math.inf
        self._rule: IdleRule | None = None
        self._signal_at = math.inf
        self._leaving: Requeue | Hold | None = None
        """How the rule has ended the last wait."""
        self._has_stepped = False
        self._submit(0.0)
        # The draw begins in the midst of a training, and not with all jobs in their queues.
        self.due = 0.0
        self._lasts_s = 3600 * JOB_HOURS * self._random.random()

    @property
    def is_present(self) -> bool:
        return self._rule is not None

    def advance(self) -> None:
        """Start or end the attempt, since `due` has come."""
        now = self.due
        if self._rule is None:
            self._rule = IdleRule(
                self._mesh,
                queued_s=self._queues_s[-1],
                fruitless_starts=self._fruitless_starts,
                recent_queues_s=self._queues_s,
                stalled_since=self._stalled_since,
            )
            self._fruitless_starts += 1
            self._has_stepped = False
            self.due = self._signal_at = now + max(0.0, self._lasts_s - self._notice_s)
            self._lasts_s = 3600 * JOB_HOURS
        elif now >= self._signal_at:
            self._submit(now + self._notice_s)
        else:
            self.see(now, is_working=False)
            if isinstance(self._leaving, Requeue):
                self._submit(self._leaving.begin)
            else:
                self._fruitless_starts = 0
                self._submit(now + HELD_S)

    def see(self, now: float, *, is_working: bool) -> None:
        """Tell a present job whether it trains from now on."""
        assert self._rule is not None
        if is_working and self._leaving is None:
            self._has_stepped = True
            self._fruitless_starts = 0
            self.due = self._signal_at
        match self._rule.handle(now, "" if is_working else "other labs", has_stepped=self._has_stepped):
            case [Wait(until=until)]:
                self.due = min(until, self._signal_at)
            case [Requeue() | Hold() as leaving]:
                self._leaving = leaving
                self.due = now

    def _submit(self, eligible: float) -> None:
        queued_s = self._random.expovariate(1) * self._mean_queue_s
        self._queues_s = [*self._queues_s, queued_s][-REMEMBERED_QUEUES:]
        if self._rule is not None:
            self._stalled_since = self._rule.stalled_since
        self._rule = None
        self._leaving = None
        self.due = eligible + queued_s
        """When the job next starts, is signalled, or reaches its idle limit."""


def drawn_presences[Lab: Hashable](
    shares: Mapping[Lab, float],
    mesh: MeshSettings,
    working: Callable[[frozenset[Lab]], frozenset[Lab]],
    notice_s: float = 0.0,
    drawn_jobs: int = DRAWN_JOBS,
) -> Presences[Lab]:
    """Play the labs' jobs. Equal arguments give equal results.

    Args:
        shares: of the time, above 0, for which each lab would have its GPUs alone. A lab with 1 has no jobs.
        mesh: has the limits on idling.
        working: returns those of the present labs that train.
        notice_s: a job has gone once it is signalled, this long before its end.
        drawn_jobs: how many are played. A quarter of them doubles the scatter.
    """
    working = cache(working)
    jobs = {lab: _Job(number, share, mesh, notice_s) for number, (lab, share) in enumerate(shares.items()) if share < 1}
    present = frozenset(shares.keys() - jobs.keys())
    if not jobs:
        return Presences({present: 1.0}, {})
    seconds: defaultdict[frozenset[Lab], float] = defaultdict(float)
    changes: Counter[tuple[frozenset[Lab], frozenset[Lab]]] = Counter()
    now = 0.0
    for _ in range(2 * drawn_jobs):
        lab = min(jobs, key=lambda lab: jobs[lab].due)
        seconds[present] += jobs[lab].due - now
        now = jobs[lab].due
        jobs[lab].advance()
        before = present
        present = present | {lab} if jobs[lab].is_present else present - {lab}
        changes[before, present] += 1
        for other in present.intersection(jobs, (working(before) ^ working(present)) | {lab}):
            jobs[other].see(now, is_working=other in working(present))
    return Presences(
        {labs: lasted / now for labs, lasted in seconds.items()}, {pair: count / now for pair, count in changes.items()}
    )
