"""Tells the user what a long plan is working on. It writes to stderr, so that stdout has only the plan."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console

Notify = Callable[[str], None]
"""It is called with each phase of a plan when that begins."""


def silent(phase: str) -> None:
    """Show nothing."""


@contextmanager
def shown_progress(console: Console) -> Iterator[Notify]:
    """Show the phases on a line that disappears at the end, or in a log file as one line each."""
    if console.is_terminal:
        with console.status("Planning") as status:
            yield status.update
        return
    began = time.monotonic()
    yield lambda phase: console.print(f"{time.monotonic() - began:3.0f} s  {phase} ...")
