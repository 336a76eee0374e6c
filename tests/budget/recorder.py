"""Measures the tests for `TESSERA_RECORD=1 scripts/test`."""

from __future__ import annotations

import ctypes
import os
import platform
import struct
from collections import Counter

import pytest
from filelock import FileLock

from tests.budget.costs import Costs
from tests.budget.inventory import all_names
from tests.budget.selection import is_serial, name_of

_PERF_EVENT_OPEN = {("Linux", "x86_64"): 298, ("Linux", "aarch64"): 241}


class FamilyClock:
    """The processor time of this thread and of all threads and processes that descend from it from now on.

    `getrusage` would miss most of it: Ray's processes are orphaned or killed, and the fork server outlives a test.
    The kernel's task clock, which `perf stat` reads too, has the living and the dead.
    """

    def __init__(self) -> None:
        call = _PERF_EVENT_OPEN.get((platform.system(), platform.machine()))
        if call is None:
            raise OSError("it needs Linux")
        software = task_clock = 1
        inherit = 1 << 1
        unprivileged = 1 << 5 | 1 << 6  # excludes kernel and hypervisor from samples, but not from this clock
        attributes = struct.pack("IIQ24xQ16x", software, 64, task_clock, inherit | unprivileged)
        close_on_exec = 8
        self._descriptor = ctypes.CDLL(None, use_errno=True).syscall(call, attributes, 0, -1, -1, close_on_exec)
        if self._descriptor < 0:
            raise OSError(f"perf_event_open says '{os.strerror(ctypes.get_errno())}'; try it as root")

    def seconds(self) -> float:
        return struct.unpack("Q", os.read(self._descriptor, 8))[0] / 1e9

    def close(self) -> None:
        os.close(self._descriptor)


class Recorder:
    """A plugin of pytest that stores the costs of the tests that pass, and keeps those of the others.

    Args:
        speed: how many times as fast as the record's Xeon this processor is.
    """

    def __init__(self, speed: float) -> None:
        try:
            self._clock = FamilyClock()
        except OSError as error:
            raise pytest.UsageError(f"Processor time cannot be recorded here: {error}.") from None
        self._speed = speed
        self._last_s = 0.0
        self._processor_s = Counter()
        self._serial_s = Counter()
        self._passed = set()
        self._failed = set()

    def pytest_runtest_logstart(self) -> None:
        self._last_s = self._clock.seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item):
        report = yield
        name = name_of(item)
        now_s = self._clock.seconds()
        self._processor_s[name] += now_s - self._last_s
        self._last_s = now_s
        if is_serial(item):
            self._serial_s[name] += report.duration
        if report.failed:
            self._failed.add(name)
        elif report.passed and report.when == "call":
            self._passed.add(name)
        return report

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Each worker stores its own tests. A skipped one keeps the cost that it had where it could run."""
        self._clock.close()
        existing = all_names(session.config.rootpath)
        with FileLock(session.config.cache.mkdir("budget") / "lock"):
            costs = Costs.load()
            for stored, measured in ((costs.processor_s, self._processor_s), (costs.serial_s, self._serial_s)):
                for name in measured.keys() - self._failed:
                    if name in self._passed or name not in stored:
                        stored[name] = round(measured[name] * self._speed, 1)
                for name in stored.keys() - existing:
                    del stored[name]
            costs.assign_slices()
            costs.save()
