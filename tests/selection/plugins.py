"""Plugins of pytest that run a part of the slow tests."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.selection import history
from tests.selection.order import in_turn, running_order, touched
from tests.selection.subjects import covered_by

LENGTHY_EXTRA_S = 11 * 60
"""A `lengthy` test may take this much longer than any other, so it has to begin this much earlier."""
NO_TIME = "there was no time left"
NO_TIME_FOR_TOUCHED = "there was no time left, although the change touches it"
MAX_NAMED_FILES = 20


def file_of(node_id: str) -> str:
    return node_id.partition("::")[0]


class Slice:
    """Runs one of several parts that together have every file, for jobs that run side by side."""

    def __init__(self, text: str) -> None:
        number, _, count = text.partition("/")
        if not (number.isdecimal() and count.isdecimal() and 1 <= int(number) <= int(count)):
            raise pytest.UsageError(f"There is no slice {text!r}. Write 2/24 for the second of 24.")
        self._number = int(number)
        self._count = int(count)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        files = sorted({file_of(item.nodeid) for item in items})
        chosen = set(files[self._number - 1 :: self._count])
        config.hook.pytest_deselected(items=[item for item in items if file_of(item.nodeid) not in chosen])
        items[:] = [item for item in items if file_of(item.nodeid) in chosen]


class Deadline:
    """Runs the tests that the change touches, then the others in turn, and begins none after `until` (Unix time).

    A test that has begun is never cut off, because one that hangs would then pass for a long one.
    """

    def __init__(self, root: Path, until: float) -> None:
        self._root = root
        self._until = until
        self._touched: set[str] = set()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        ring = in_turn({file_of(item.nodeid) for item in items}, history.turn(self._root))
        covered = {file: covered_by(self._root, file) for file in ring}
        touched_files = touched(covered, history.changes(self._root))
        self._touched = set(touched_files)
        places = {file: place for place, file in enumerate(running_order(touched_files, ring))}
        items.sort(key=lambda item: (not item.get_closest_marker("always"), places[file_of(item.nodeid)]))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        until = self._until - LENGTHY_EXTRA_S if item.get_closest_marker("lengthy") else self._until
        if time.time() > until and not item.get_closest_marker("always"):
            pytest.skip(NO_TIME_FOR_TOUCHED if file_of(item.nodeid) in self._touched else NO_TIME)

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str] | None:
        """Count them apart from the tests that cannot run on this machine."""
        if report.skipped and NO_TIME in str(report.longrepr):
            return "postponed", "", "POSTPONED"
        return None

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        postponed = terminalreporter.stats.get("postponed", [])
        missed = [file_of(report.nodeid) for report in postponed if NO_TIME_FOR_TOUCHED in str(report.longrepr)]
        if files := list(dict.fromkeys(missed)):
            terminalreporter.section("touched by the change, but postponed")
            terminalreporter.write_line(f"Files: {len(files)}. `scripts/test --rest` runs all, and this the first:")
            terminalreporter.write_line(f"scripts/test {' '.join(files[:MAX_NAMED_FILES])}")
