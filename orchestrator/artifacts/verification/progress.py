"""Shows in a terminal how far `tessera verify` or `tessera shares` has read. A run of a million steps takes hours."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial

from rich.console import Console
from rich.progress import Progress, SpinnerColumn, TaskID, TextColumn, TimeElapsedColumn

from actors.steps.consensus.proof import ProvenDecision

Decisions = Iterable[ProvenDecision]
Shown = Callable[[Decisions], Decisions]
"""Wraps decisions, to show how far they are read."""


def not_shown(decisions: Decisions) -> Decisions:
    """Implement `Shown` without a terminal."""
    return decisions


@dataclass
class _ShownDecisions:
    """Decisions that can be read several times. The first reading checks their signatures."""

    progress: Progress
    task: TaskID
    decisions: Decisions
    was_read: bool = False

    def __iter__(self) -> Iterator[ProvenDecision]:
        work = "Comparing and counting" if self.was_read else "Checking the signatures of"
        self.was_read = True
        for proven in self.decisions:
            self.progress.update(self.task, description=f"{work} step {proven.decision.step:,}")
            yield proven


@contextlib.contextmanager
def reading_progress(console: Console) -> Iterator[Shown]:
    """Yield a function that wraps decisions, so that one line names the step that is being read."""
    columns = SpinnerColumn(), TextColumn("{task.description}"), TimeElapsedColumn()
    if not console.is_terminal:
        yield not_shown
        return
    with Progress(*columns, console=console, transient=True, redirect_stdout=False) as progress:
        yield partial(_ShownDecisions, progress, progress.add_task("Reading the decisions", total=None))
