"""How many seeds and sizes the tests try. `scripts/test` sets the variable."""

from __future__ import annotations

import os

VARIABLE = "TESSERA_EFFORT"


def by_effort[T](*, quick: T, usual: T, long: T) -> T:
    """Return the value for the effort of this run. Raises ValueError if the variable names none."""
    values = {"quick": quick, "usual": usual, "long": long}
    effort = os.environ.get(VARIABLE, "usual")
    if effort not in values:
        raise ValueError(f"{VARIABLE} is {effort!r}. Set it to one of {', '.join(values)}.")
    return values[effort]


def some_seeds(count: int) -> range:
    """Return the seeds of an arranged scenario: `count` in a long run, and half of them otherwise."""
    return range(by_effort(quick=count // 2, usual=count // 2, long=count))
