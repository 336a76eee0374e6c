"""What a check has found."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class Level(StrEnum):
    """How bad a finding is."""

    GOOD = "ok"
    WARNING = "warning"
    """Runs work, but slowly, or not in every case."""
    PROBLEM = "problem"
    """Runs fail."""


@dataclass(frozen=True)
class Finding:
    """The result of one check."""

    about: str
    """A word or an address."""
    level: Level
    text: str
    remedy: str = ""
    """What the user can do; empty if nothing is wrong."""


def good(about: str, text: str) -> Finding:
    """Return a finding without a remedy."""
    return Finding(about, Level.GOOD, text)
