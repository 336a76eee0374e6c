"""When a lab's jobs run: by a drawn queue, or by the trace of a real cluster."""

from __future__ import annotations

import csv
import math
import random
import unicodedata
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from orchestrator.config.run_config import ConfigError
from orchestrator.config.yaml_text import read_yaml_text

COLUMNS = ("lab", "start_min", "end_min")
MONTH_S = 30 * 86_400.0


@dataclass(frozen=True)
class Job:
    """One allocation. Times are in seconds."""

    start: float
    end: float
    limit: float
    """When its time limit ends it. The job knows only this."""
    queued_s: float

    @property
    def is_killed(self) -> bool:
        """Whether it ends early, and without a notice."""
        return self.end < self.limit


class Scheduler(Protocol):
    """The queue of one lab."""

    def submit(self, eligible: float) -> Job:
        """Return the lab's next job, which may start from a time on."""


class DrawnQueue:
    """Jobs of one length, after exponential waits that leave them a share of the time. Each requeue waits anew."""

    def __init__(self, seed: str, time_share: float, job_s: float, killed_share: float = 0.0) -> None:
        self._waits = random.Random(seed)
        self._kills = random.Random(f"{seed} kills")
        self._job_s = job_s
        self._killed_share = killed_share
        # A killed job lasts half as long on average. The share of the time stays the same.
        self._mean_wait_s = job_s * (1 - killed_share / 2) * (1 / time_share - 1)

    def submit(self, eligible: float) -> Job:
        """See `Scheduler`."""
        queued_s = self._waits.expovariate(1) * self._mean_wait_s
        start = eligible + queued_s
        lasts = self._kills.random() if self._kills.random() < self._killed_share else 1.0
        return Job(start, start + lasts * self._job_s, start + self._job_s, queued_s)


class TracedQueue:
    """Each period in which a lab had cards is a job. One that gives them back gets the rest of the period again."""

    def __init__(self, periods: Sequence[tuple[float, float]], notice_s: float) -> None:
        self._periods = [(start, end) for start, end in periods if end - start > notice_s]
        self._signals = [end - notice_s for _, end in self._periods]

    def submit(self, eligible: float) -> Job:
        """See `Scheduler`."""
        place = bisect_right(self._signals, eligible)
        if place == len(self._periods):
            return Job(math.inf, math.inf, math.inf, 0.0)
        start, end = self._periods[place]
        return Job(max(start, eligible), end, end, max(0.0, start - eligible))


def uneven_month(seed: int) -> dict[str, list[tuple[float, float]]]:
    """Draw the periods of four labs that use what a busy cluster has left over.

    At three labs, half of the stays take minutes and over half of the gaps too. The others take hours to days.
    """
    trace = {}
    for number, short_share in enumerate((0.55, 0.55, 0.55, 0.0)):
        draw = random.Random(f"month {seed} lab {number}")
        long_gap_s = 3600 * draw.uniform(2, 8)
        periods = []
        start = -MONTH_S  # the month begins in the midst of them
        while start < MONTH_S:
            end = start + draw.lognormvariate(math.log(600 if draw.random() < short_share else 11 * 3600), 1.2)
            if end > 0:
                periods.append((max(0.0, start), min(end, MONTH_S)))
            start = end + draw.lognormvariate(math.log(300 if draw.random() < short_share + 0.1 else long_gap_s), 1.2)
        trace[f"lab-{number + 1}"] = periods
    return trace


def read_trace(path: Path) -> dict[str, list[tuple[float, float]]]:
    """Return the periods of each lab, in seconds from the first one. Overlaps are joined. Raises ConfigError."""
    try:
        lines = [line.partition("#")[0] for line in read_yaml_text(path).splitlines()]
    except (OSError, ValueError) as error:
        raise ConfigError(f"The trace {path} cannot be read: {error}.") from None
    delimiter = max(",;\t", key=next((line for line in lines if line.strip()), "").count)
    rows = [
        (number, row)
        for number, row in enumerate(csv.reader(lines, delimiter=delimiter), 1)
        if any(map(str.strip, row))
    ]
    names = [name.strip().lower() for name in rows[0][1]] if rows else []
    has_header = set(COLUMNS) <= set(names)
    places = [names.index(name) for name in COLUMNS] if has_header else range(len(COLUMNS))
    found: dict[str, list[tuple[float, float]]] = {}
    for number, row in rows[has_header:]:
        try:
            lab, start, end = (row[place].strip() for place in places)
            period = 60 * float(start), 60 * float(end)
        except IndexError, ValueError:
            raise ConfigError(f"{path}, line {number}: write {','.join(COLUMNS)}, such as north,0,720.") from None
        if not -math.inf < period[0] <= period[1] < math.inf:
            raise ConfigError(f"{path}, line {number}: start_min and end_min must be numbers, in this order.")
        if not lab:
            raise ConfigError(f"{path}, line {number}: the lab has no name.")
        found.setdefault(unicodedata.normalize("NFKC", lab).casefold(), []).append(period)
    first = min((start for periods in found.values() for start, _ in periods), default=0.0)
    return {lab: _joined([(start - first, end - first) for start, end in own]) for lab, own in found.items()}


def _joined(periods: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    """A job that begins just as another one ends stays a job of its own."""
    joined: list[tuple[float, float]] = []
    for start, end in sorted(periods):
        if joined and start < joined[-1][1]:
            joined[-1] = joined[-1][0], max(end, joined[-1][1])
        else:
            joined.append((start, end))
    return joined
