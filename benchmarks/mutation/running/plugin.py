"""Pytest plugins of a worker: they select and order tests, and report results."""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

import hypothesis
import pytest

from benchmarks.mutation.running.clock import Clock
from benchmarks.mutation.running.hits import Memory
from benchmarks.mutation.running.targets import PACKAGES

Tell = Callable[[dict[str, Any]], None]


class Chosen:
    """Runs the chosen tests in the given order, and reports when each begins and which fail."""

    def __init__(self, copy: Path, tests: list[str], tell: Tell) -> None:
        self._copy = copy
        self._tell = tell
        self._order = {test: place for place, test in enumerate(tests)}
        functions = [test.split("[")[0] for test in tests]
        self._functions = {name: place for place, name in reversed(list(enumerate(functions)))}

    def pytest_addoption(self, parser: pytest.Parser) -> None:
        """Declare the settings of pytest-timeout, which is not loaded: a worker has its own deadlines."""
        parser.addini("timeout", "not used")

    def pytest_configure(self, config: pytest.Config) -> None:
        """Let hypothesis try the same examples each time, and save none."""
        config.addinivalue_line("markers", "timeout: not used")
        hypothesis.settings.register_profile(
            "mutants",
            derandomize=True,
            database=None,
            deadline=None,
            suppress_health_check=list(hypothesis.HealthCheck),
        )
        hypothesis.settings.load_profile("mutants")

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Select the chosen tests, and new cases of them that exist only with the mistake."""
        if not self._order:
            return
        known = {item.nodeid for item in items} & self._order.keys()
        gone = {test.split("[")[0] for test in self._order.keys() - known}
        wanted = [item for item in items if item.nodeid in known or item.nodeid.split("[")[0] in gone]
        items[:] = sorted(wanted, key=lambda item: self._place(item.nodeid))

    def _place(self, test: str) -> tuple[int, str]:
        return self._order.get(test, self._functions.get(test.split("[")[0], len(self._order))), test

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        """Report the test, so that a timeout can name it."""
        self._tell({"event": "start", "test": nodeid})

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        """Report files that cannot be imported."""
        if report.failed:
            self._tell({"event": "failed", "test": report.nodeid, "why": str(report.longrepr).strip()[-300:]})

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Report a failure, with the reason in one line."""
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            why = (crash.message if crash else str(report.longrepr)).strip()
            self._tell({"event": "failed", "test": report.nodeid, "why": why.splitlines()[0][:300] if why else ""})

    def pytest_sessionfinish(self) -> None:
        """Report modules that were not imported from the copy."""
        for name, module in list(sys.modules.items()):
            path = getattr(module, "__file__", None)
            if name.split(".")[0] in PACKAGES and path and not Path(path).resolve().is_relative_to(self._copy):
                self._tell({"event": "alien", "test": name, "why": path})


class Mapping(Chosen):
    """Runs whole files, and reports which statements each test reached."""

    def __init__(self, copy: Path, tell: Tell, memory: Memory) -> None:
        super().__init__(copy, [], tell)
        self._memory = memory
        self._wide: dict[int, tuple[str, set[int], float]] = {}
        """Shared fixtures: name, the statements that each reached, and the seconds it took."""
        self._kept: set[int] = set()
        self._outcome = "passed"

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: Any, request: Any) -> Generator[None, object, object]:
        """Statements that a shared fixture reaches count for every test that uses it."""
        if fixturedef.scope == "function":
            return (yield)
        before = self._memory.take()
        clock = Clock()
        try:
            return (yield)
        finally:
            name = f"{fixturedef.baseid}::{fixturedef.argname}[{request.param_index}]"
            self._wide[id(fixturedef)] = name, self._memory.take(), clock.seconds()
            self._kept |= before

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: Any) -> Generator[None, object, object]:
        """Report the statements that a test reached, its seconds, and those of its shared fixtures."""
        self._memory.take()
        self._kept.clear()
        self._outcome = "passed"
        before = dict(self._wide)
        clock = Clock()
        try:
            return (yield)
        finally:
            seconds = clock.seconds()
            numbers = self._memory.take() | self._kept
            used = {id(each) for found in item._fixtureinfo.name2fixturedefs.values() for each in found}
            shared = {}
            for fixture in used & self._wide.keys():
                name, reached, taken = self._wide[fixture]
                shared[name] = taken
                numbers |= reached
                if before.get(fixture) is not self._wide[fixture]:  # it was made for this test
                    seconds -= taken
            event = {"event": "test", "test": item.nodeid, "outcome": self._outcome, "seconds": max(0.0, seconds)}
            self._tell({**event, "shared": shared, "numbers": sorted(numbers)})

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        super().pytest_runtest_logreport(report)
        if report.failed:
            self._outcome = "failed"
        elif report.skipped:
            self._outcome = "skipped"
