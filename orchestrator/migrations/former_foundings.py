"""Foundings of labs that 0.11.0 has signed, which some lab may have yet to approve."""

from __future__ import annotations

from actors.migrations.levels import LAST_LEVEL


def has_code_of_charter(notice_level: int) -> bool:
    """Whether the labs of a stored notice were given its charter's code to compare, and not that of its terms."""
    return notice_level < LAST_LEVEL
