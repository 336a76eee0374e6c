"""Files that either series with processes may run after its own tests, so that both series end together."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.durations import file_of

SPARE_FILES = ("tests/system/test_members.py", "tests/system/test_upgrade.py", "tests/system/test_club.py")
"""The longest comes first. Their clubs have network namespaces, so they share no port with another test."""


def place_of(test: str) -> int:
    """Return 0 for a series' own tests, and a higher number for each of the `SPARE_FILES`."""
    file = file_of(test)
    return SPARE_FILES.index(file) + 1 if file in SPARE_FILES else 0


class Claims:
    """A plugin of pytest that leaves a spare file to the process that has come to it first.

    Args:
        folder: is the same for both processes, and new for each run.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._claimed: set[Path] = set()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> bool | None:
        """Return True for a test of the other process, which tells pytest that nothing is left to do."""
        if file_of(item.nodeid) not in SPARE_FILES or item.path in self._claimed:
            return None
        try:
            (self._folder / item.path.name).touch(exist_ok=False)
        except FileExistsError:
            return True
        self._claimed.add(item.path)
        return None
