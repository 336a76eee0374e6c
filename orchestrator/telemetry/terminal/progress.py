"""Chooses the progress display: live on a terminal, and one line for each step elsewhere."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rich.console import Console

from orchestrator.telemetry.sinks.base import Sink
from orchestrator.telemetry.terminal.line_progress import LineProgress
from orchestrator.telemetry.terminal.live_progress import LiveProgress


def is_live(kind: str, console: Console) -> bool:
    """Whether the display for a value of `telemetry.progress` is redrawn in place."""
    return kind == "live" or (kind == "auto" and console.is_terminal and not console.is_dumb_terminal)


def make_progress(
    kind: str,
    console: Console,
    run_id: str = "",
    steps: int = 0,
    *,
    verbose: bool = False,
    codec: Mapping[str, Any] | None = None,
    is_plain: bool = False,
) -> Sink:
    """Return the display for a value of `telemetry.progress`. Raises ValueError for an unknown one.

    is_plain: leave the protocol's figures out, as for a member of a club.
    """
    if kind not in ("live", "lines", "auto"):
        raise ValueError(f"telemetry.progress={kind} must be one of auto, live, lines.")
    if is_live(kind, console):
        return LiveProgress(console, run_id, steps, verbose=verbose, codec=codec, is_plain=is_plain)
    return LineProgress(console, steps, verbose=verbose, codec=codec, is_plain=is_plain)
