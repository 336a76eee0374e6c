"""The levels of the protocol that this release speaks. A run uses one at a time; see "Levels" in CONTRIBUTING.md."""

from __future__ import annotations

FIRST_LEVEL = 10
"""The level of every decision and file that names none. It never changes."""
NEWEST_LEVEL = 17
"""It is the last level: no further one is added.

Versions 0.5.0 and 0.6.0 have level 11. Each later one has the next, up to 0.12.0 with level 17.
"""
LAST_TO_SPEAK_FIRST = 17
"""Releases up to this level speak all earlier ones: runs that 0.5.0 and 0.6.0 have stored may still be at the first."""


def speaks(newest: int, level: int) -> bool:
    """Whether a release with this newest level can take part in a run of that level."""
    oldest = FIRST_LEVEL if newest <= LAST_TO_SPEAK_FIRST else newest - 1
    return oldest <= level <= newest


def what_to_install(newest: int, level: int) -> str:
    """Return the advice for the user of a release that does not speak the level of a run."""
    age = "old" if level > newest else "new"
    return (
        f"the run is at level {level}, for which this Tessera (level {newest}) is too {age}. Install a release of "
        f"level {level} or {level + 1}, as `tessera --version` shows it, and repeat the command. "
        "This machine keeps its key and its ticket"
    )
