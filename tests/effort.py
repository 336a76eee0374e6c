"""Which tests run, and how many seeds and combinations they try. `scripts/test` sets the variable."""

from __future__ import annotations

import os
from collections.abc import Set
from typing import TypeVar

VARIABLE = "TESSERA_EFFORT"
T = TypeVar("T")


def by_effort(*, quick: T, usual: T, long: T) -> T:
    """Return the value for the effort of this run. Raises ValueError if the variable names none."""
    values = {"quick": quick, "first": quick, "usual": usual, "rest": usual, "long": long}
    effort = os.environ.get(VARIABLE, "usual")
    if effort not in values:
        raise ValueError(f"{VARIABLE} is {effort!r}. Set it to one of {', '.join(values)}.")
    return values[effort]


def is_selected(effort: str, markers: Set[str]) -> bool:
    """Whether a test with these markers runs. `first` and `rest` are the two tiers of CI."""
    if effort == "long" or "large" in markers:
        return effort == "long"
    is_first = "first" in markers or not markers & {"slow", "system", "long"}
    return {"first": is_first, "rest": not is_first}.get(effort, "long" not in markers)


def some_seeds(count: int) -> range:
    """Return the seeds of an arranged scenario: `count` in a long run, and half of them otherwise."""
    return range(by_effort(quick=count // 2, usual=count // 2, long=count))
