"""`scripts/test` and `scripts/test --rest` together run every test but the further sizes, and none twice."""

from __future__ import annotations

import re
from itertools import combinations
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.effort import FIRST_CLUB, SERIES, is_selected, series_of
from tests.spare_files import SPARE_FILES, Claims

SCRIPT = Path(__file__).parents[1] / "scripts" / "test"
MARKERS = ("slow", "system", "connected", "large")
ALL = [set(some) for count in range(len(MARKERS) + 1) for some in combinations(MARKERS, count)]


@pytest.mark.parametrize("test", [FIRST_CLUB, "tests/test_other.py::test_other"], ids=["club", "other"])
@pytest.mark.parametrize("markers", ALL, ids=lambda markers: "-".join(sorted(markers)))
def test_each_test_is_in_one_tier(test, markers):
    assert is_selected("first", test, markers) + is_selected("rest", test, markers) == ("large" not in markers)
    assert is_selected("long", test, markers)


def test_the_script_starts_each_series_once():
    possible = {series_of(markers, fixtures) for markers in ALL for fixtures in ([], ["cluster"])}
    assert sorted(re.findall(r"--series=([\w-]+)", SCRIPT.read_text())) == sorted(possible) == sorted(SERIES)


def test_a_spare_file_runs_whole_in_the_series_that_comes_to_it_first(tmp_path):
    def runs(series, file, test="test_first"):
        item = SimpleNamespace(nodeid=f"{file}::{test}", path=SCRIPT.parents[1] / file)
        assert item.path.exists()
        return not series.pytest_runtest_protocol(item)

    early = Claims(tmp_path)
    late = Claims(tmp_path)
    for file in SPARE_FILES:
        assert runs(early, file) and not runs(late, file)
        assert not runs(late, file, "test_second") and runs(early, file, "test_second")
    assert runs(early, "tests/test_tiers.py") and runs(late, "tests/test_tiers.py")
