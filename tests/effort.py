"""Which tests run, and how many seeds and combinations they try. `scripts/test` sets the variable."""

from __future__ import annotations

import os
from collections.abc import Collection, Set
from typing import TypeVar

VARIABLE = "TESSERA_EFFORT"
FIRST_CLUB = "tests/system/test_club_versions.py::test_a_finished_club_trains_on_with_a_restored_machine_and_goes_back"
"""The one system test of the first tier."""
SERIES = ("own-clusters", "shared-cluster", "parallel")
T = TypeVar("T")


def by_effort(*, quick: T, usual: T, long: T) -> T:
    """Return the value for the effort of this run. Raises ValueError if the variable names none."""
    values = {"quick": quick, "first": quick, "usual": usual, "rest": usual, "long": long}
    effort = os.environ.get(VARIABLE, "usual")
    if effort not in values:
        raise ValueError(f"{VARIABLE} is {effort!r}. Set it to one of {', '.join(values)}.")
    return values[effort]


def is_selected(effort: str, test: str, markers: Set[str]) -> bool:
    """Whether the test with this id and these markers runs. `first` and `rest` are the two tiers of CI."""
    if effort == "long" or "large" in markers:
        return effort == "long"
    is_first = test == FIRST_CLUB or not markers & {"slow", "system"}
    return {"first": is_first, "rest": not is_first}.get(effort, True)


def series_of(markers: Set[str], fixtures: Collection[str]) -> str:
    """Return which of the `SERIES` has a test. `--rest` runs them at the same time."""
    if "system" in markers and "cluster" not in fixtures:
        return "own-clusters"
    return "shared-cluster" if markers & {"system", "connected"} else "parallel"


def some_seeds(count: int) -> range:
    """Return the seeds of an arranged scenario: `count` in a long run, and half of them otherwise."""
    return range(by_effort(quick=count // 2, usual=count // 2, long=count))
