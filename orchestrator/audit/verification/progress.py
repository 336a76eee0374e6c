"""Shows how far `tessera verify` or `tessera shares` has read. A run of a million steps takes hours."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import count

from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from actors.steps.consensus.proof import ProvenDecision
from orchestrator.environment.output.console import PlainConsole

LOGGED_DECISIONS = 10_000
"""A log gets a line whenever this many were read, which takes about ten seconds."""
Decisions = Iterable[ProvenDecision]
Shown = Callable[[Decisions], Decisions]
"""Wraps decisions, to show how far they are read."""


def not_shown(decisions: Decisions) -> Decisions:
    """Implement `Shown` silently."""
    return decisions


@dataclass
class _ShownDecisions:
    """Decisions that can be read several times. The first reading checks their signatures."""

    show: Callable[[str], object]
    decisions: Decisions
    was_read: bool = False

    def __iter__(self) -> Iterator[ProvenDecision]:
        work = "Comparing and counting" if self.was_read else "Checking the signatures of"
        self.was_read = True
        for proven in self.decisions:
            self.show(f"{work} step {proven.decision.step:,}")
            yield proven


@contextlib.contextmanager
def reading_progress() -> Iterator[Shown]:
    """Yield a function that wraps decisions, so that standard error names the step that is being read."""
    console = PlainConsole(stderr=True)
    numbers = count(1)

    def log(line: str) -> None:
        if next(numbers) % LOGGED_DECISIONS == 0:
            console.print(f"{line} ...")

    if not console.is_terminal:
        yield partial(_ShownDecisions, log)
        return
    columns = SpinnerColumn(), TextColumn("{task.description}"), TimeElapsedColumn()
    with Progress(*columns, console=console, transient=True, redirect_stdout=False) as progress:
        task = progress.add_task("Reading the decisions", total=None)
        yield partial(_ShownDecisions, lambda line: progress.update(task, description=line))
