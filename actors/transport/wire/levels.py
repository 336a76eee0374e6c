"""The levels of the protocol that this release speaks. A run uses one at a time; see "Levels" in CONTRIBUTING.md."""

from __future__ import annotations

FIRST_LEVEL = 10
"""The level of every decision and file that names none. It never changes."""
NEWEST_LEVEL = 11
"""It is released, with version 0.5.0. So the next change that members must agree on has to raise it."""


def speaks(newest: int, level: int) -> bool:
    """Whether a release with this newest level can take part in a run of that level."""
    return max(FIRST_LEVEL, newest - 1) <= level <= newest


def what_to_install(newest: int, level: int) -> str:
    """Return the advice for the user of a release that does not speak the level of a run."""
    age = "old" if level > newest else "new"
    return (
        f"the run is at level {level}, for which this Tessera (level {newest}) is too {age}. Install a release of "
        f"level {level} or {level + 1}, as `tessera --version` shows it, and repeat the command. "
        "This machine keeps its key and its ticket"
    )
