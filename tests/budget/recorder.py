"""Measures the tests for `TESSERA_RECORD=1 scripts/test`."""

from __future__ import annotations

from collections import Counter

import pytest
from filelock import FileLock

from benchmarks.testbed.family_clock import FamilyClock
from tests.budget.costs import Costs
from tests.budget.inventory import all_names
from tests.budget.selection import is_serial, name_of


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
