"""How busy the machine is during a benchmark. Emulated speeds and connections hold only while cores are idle."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import psutil

SAMPLE_S = 0.25


@dataclass(frozen=True)
class CpuInterval:
    """The time of all cores between two samples."""

    ended: float
    """By `time.time`, as the steps of a report."""
    idle_s: float
    total_s: float


class CpuUsage:
    """Measures the CPU usage of the machine while it is entered, over all times together."""

    def __init__(self) -> None:
        self.intervals: list[CpuInterval] = []
        self._left = threading.Event()

    def __enter__(self) -> CpuUsage:
        self._left.clear()
        self._sampler = threading.Thread(target=self._sample, args=(psutil.cpu_times(),), daemon=True)
        self._sampler.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._left.set()
        self._sampler.join()

    def _sample(self, before: Any) -> None:
        has_left = False
        while not has_left:
            has_left = self._left.wait(SAMPLE_S)
            after = psutil.cpu_times()
            spent = {name: getattr(after, name) - getattr(before, name) for name in after._fields}
            self.intervals.append(CpuInterval(time.time(), spent["idle"] + spent.get("iowait", 0), sum(spent.values())))
            before = after

    @property
    def busy_share(self) -> float:
        """Share of all cores' time that was not idle, between 0 and 1."""
        return _busy_share(self.intervals)

    def busy_share_in_steps(self, reports: list[dict[str, Any]]) -> float:
        """Return the same between the commits of some runs. Their starts keep all cores busy, but are not timed."""
        steps = [(one["time"], after["time"]) for report in reports for one, after in pairwise(report["steps"])]
        return _busy_share([one for one in self.intervals if any(began < one.ended <= end for began, end in steps)])


def _busy_share(intervals: list[CpuInterval]) -> float:
    total_s = sum(one.total_s for one in intervals)
    return 1 - sum(one.idle_s for one in intervals) / total_s if total_s else 0.0
