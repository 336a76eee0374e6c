"""How the planner tells its caller what a long plan is working on."""

from __future__ import annotations

from collections.abc import Callable

Notify = Callable[[str], None]
"""It is called with each phase of a plan when that begins."""


def silent(phase: str) -> None:
    """Show nothing."""
