"""The padding among a run's tokens.

A step's record counts rows times their length, since that is the work that is computed, sent and credited. The event
`DataFound` at the start of a run says which share of that is padding, and every output that shows tokens adds it.
"""

from __future__ import annotations

from actors.interface.status import Event
from actors.run_events.driver import DataFound
from orchestrator.telemetry.format.text import count


def padding_after(event: Event, known: float) -> float:
    """Return the share of padding that an event tells, or else the known one."""
    return float(event.data.get("padding_share", 0.0)) if event.kind == DataFound.kind else known


def padding_remark(tokens: int, share: float) -> str:
    """Return what follows a number of tokens; nothing if they have no padding."""
    return f"; {share:.0%} of the tokens are padding, which leaves about {count(tokens * (1 - share))}" if share else ""
