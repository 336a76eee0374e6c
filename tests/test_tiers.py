"""`scripts/test` and `scripts/test --rest` together run every test but the further sizes, and none twice."""

from __future__ import annotations

from itertools import combinations

import pytest

from tests.effort import is_selected

MARKERS = ("slow", "system", "connected", "long", "large", "first")
ALL = [set(some) for count in range(len(MARKERS) + 1) for some in combinations(MARKERS, count)]


@pytest.mark.parametrize("markers", ALL, ids=lambda markers: "-".join(sorted(markers)))
def test_each_test_is_in_one_tier(markers):
    assert is_selected("first", markers) + is_selected("rest", markers) == ("large" not in markers)
    assert is_selected("long", markers)
