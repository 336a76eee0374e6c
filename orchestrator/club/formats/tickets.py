"""What marks a ticket as a club's. Every `tessera join` imports this, so it stays apart from the notice."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

HOSTED: Mapping[str, Any] = {"mesh.hosted": True}
"""All settings of a club's ticket. The others come with the notice."""


def is_of_club(settings: Mapping[str, Any]) -> bool:
    """Return whether a ticket with these settings is for a club."""
    return settings.get("mesh.hosted") is True
