"""How long the test files of each tier have taken. Long ones begin first, so that all processes end together.

`TESSERA_RECORD=1 .ci/run` records them anew.
"""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

FILE = Path(__file__).with_suffix(".json")
SHORTEST_S = 5
"""The order of quicker files does not matter."""


def file_of(test):
    return test.partition("::")[0]


def _tier(effort):
    return "first" if effort in ("first", "quick") else "rest"


def recorded(effort):
    """Return the seconds of each long file."""
    return json.loads(FILE.read_text())[_tier(effort)]


class Recorder:
    """A plugin of pytest that stores the durations of the files that have run, and keeps those of the others."""

    def __init__(self, effort):
        self._tier = _tier(effort)
        self._seconds = Counter()

    def pytest_runtest_logreport(self, report):
        self._seconds[file_of(report.nodeid)] += report.duration

    def pytest_sessionfinish(self):
        tiers = json.loads(FILE.read_text())
        files = tiers[self._tier] | self._seconds
        tiers[self._tier] = {file: round(files[file]) for file in sorted(files) if files[file] >= SHORTEST_S}
        FILE.write_text(json.dumps(tiers, indent=1) + "\n")
