"""`scripts/test` and `scripts/test --rest` together run every test but the further sizes, and none twice."""

from __future__ import annotations

import re
from itertools import combinations
from pathlib import Path

import pytest

from tests.effort import FIRST_CLUB, SERIES, is_selected, series_of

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
