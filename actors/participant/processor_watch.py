"""Detects that a participant's processes wait for CPUs, and reports it to the user.

`ParticipantProcess` regularly passes the result of `read_times` to a `ProcessorWatch`.

Linux counts for each thread how long it ran, and how long it was ready and had no processor. Other systems do not say.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from actors.run_events.base import RunEvent
from actors.run_events.participant import ProcessorsShort, ProcessorWait

INTERVAL_S = 2.0
"""The seconds between two measurements. A shortage counts if two in a row show it."""
IDLE_INTERVAL_S = 15.0
"""Replaces `INTERVAL_S` while the processes use less than `IDLE_SHARE` of a core. A measurement reads a hundred files.
"""
IDLE_SHARE = 0.03
MIN_WAIT = 0.1
"""The share of the time that a wait must exceed. A process that hardly runs may wait longer than it runs, and still
delay nobody.
"""
GROWTH = 1.3
"""The sums are reported again when they have grown by this factor: 50 times in a week."""


@dataclass(frozen=True)
class ProcessorTimes:
    """Seconds that the system has counted so far."""

    threads: Mapping[int, Mapping[int, tuple[float, float]]]
    """Process -> thread -> how long it ran, and how long it waited for a processor."""
    throttled: float = 0.0
    """Time in which the container had used up its quota."""


def read_times(pids: Iterable[int], root: Path = Path("/")) -> ProcessorTimes:
    """Return the times of these processes, without those that have ended."""
    threads: dict[int, dict[int, tuple[float, float]]] = {}
    for pid in pids:
        with contextlib.suppress(OSError):
            for thread in os.listdir(folder := f"{root}/proc/{pid}/task"):
                with contextlib.suppress(OSError, ValueError):
                    ran, waited, *_ = _short_file(f"{folder}/{thread}/schedstat").split()
                    threads.setdefault(pid, {})[int(thread)] = (int(ran) / 1e9, int(waited) / 1e9)
    with contextlib.suppress(OSError, ValueError, KeyError):
        group = (root / "proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
        counts = dict(line.split() for line in (root / "sys/fs/cgroup" / group / "cpu.stat").read_text().splitlines())
        return ProcessorTimes(threads, int(counts["throttled_usec"]) / 1e6)
    return ProcessorTimes(threads)


def _short_file(path: str) -> bytes:
    """Read with plain system calls. With Ray's many threads, pathlib took a third of a control process's time."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, 256)
    finally:
        os.close(descriptor)


def _longest_wait(before: ProcessorTimes, after: ProcessorTimes) -> float:
    """Return the longest wait of a process that has waited longer than it ran; 0 if none has.

    Only the busiest thread of a process counts: Ray has dozens that wake up for microseconds.
    """
    longest = 0.0
    for pid, threads in after.threads.items():
        old = before.threads.get(pid, {})
        spent = [
            (ran - old[thread][0], waited - old[thread][1])
            for thread, (ran, waited) in threads.items()
            if thread in old
        ]
        ran, waited = max(spent, default=(0.0, 0.0))
        if spent and (waited := max(waited, after.throttled - before.throttled)) > ran:
            longest = max(longest, waited)
    return longest


def _total_run(times: ProcessorTimes) -> float:
    return sum(ran for threads in times.threads.values() for ran, _ in threads.values())


class ProcessorWatch:
    """Turns measurements into reports of a CPU shortage. It does no I/O: the caller measures every `interval_s`.

    Args:
        name: of the participant.
        machine: anything that is equal for the participants of one machine.
        report: takes events.
    """

    def __init__(self, name: str, machine: str, report: Callable[[RunEvent], None]) -> None:
        self._name = name
        self._machine = machine
        self._report = report
        self._last: tuple[float, ProcessorTimes] | None = None
        self._previous: tuple[float, float] | None = None
        """Length and wait of the last interval if it was short of processors; zeros once they are in the sums."""
        self._short_s = self._waited_s = self._reported_s = 0.0
        self.interval_s = INTERVAL_S
        self.share = 0.0
        """The fraction of the time that the participant waits for a processor now; 0 without a shortage."""

    def take(self, now: float, times: ProcessorTimes) -> None:
        """Compare a measurement with the last one, and update `share`, `interval_s` and the reported sums."""
        last = self._last
        self._last = (now, times)
        if last is None:
            return
        seconds = now - last[0]
        waited = min(seconds, _longest_wait(last[1], times))
        is_idle = waited <= MIN_WAIT * seconds and _total_run(times) - _total_run(last[1]) < IDLE_SHARE * seconds
        self.interval_s = IDLE_INTERVAL_S if is_idle else INTERVAL_S
        if waited <= MIN_WAIT * seconds:
            self._previous = None
            self.share = 0.0
        elif self._previous is None:
            self._previous = (seconds, waited)
        else:
            self._add(seconds + self._previous[0], waited + self._previous[1])
            self._previous = (0.0, 0.0)
            self.share = waited / seconds

    def _add(self, seconds: float, waited: float) -> None:
        if not self._short_s:
            self._report(ProcessorsShort(self._name, self._machine))
        self._short_s += seconds
        self._waited_s += waited
        if self._short_s >= GROWTH * self._reported_s:
            self._reported_s = self._short_s
            self._report(ProcessorWait(self._name, round(self._short_s, 1), round(self._waited_s, 1)))
