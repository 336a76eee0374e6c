"""The series of a public page. Their size is bounded however long the run is, and they follow its rollbacks."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from actors.steps.consensus.decision import Decision
from orchestrator.environment.output.evaluations import Figure
from orchestrator.open_run.public_page.standings import Standings
from orchestrator.open_run.public_page.summary import Evaluation, Point
from orchestrator.telemetry.format.changes import ShownChange, resolved_changes, shown_changes
from sharding.plan.steering import Steering

MAX_INTERVALS = 600
MAX_FIGURES = 5000
MAX_CHANGES = 200
RECENT = 8
"""The speed is that of this many decisions."""


@dataclass
class Interval:
    """Sums over the steps of one branch that share a point."""

    branch: int
    step: int
    """Its first step, from 0."""
    steps: int = 0
    loss: float = 0.0
    tokens: float = 0.0
    seconds: float = 0.0
    validation: Point | None = None

    def take(self, later: Interval) -> None:
        """Add later steps."""
        self.steps += later.steps
        self.loss += later.loss
        self.tokens += later.tokens
        self.seconds += later.seconds
        self.validation = later.validation or self.validation


@dataclass
class Curves:
    """Takes each decision after `Standings` has, which knows the branches that are part of the model."""

    every: int = 1
    """The steps of an interval, a power of two."""
    intervals: list[Interval] = field(default_factory=list)
    recent: list[tuple[int, int, float]] = field(default_factory=list)
    """Steps, tokens and seconds of the newest decisions."""
    newest_loss: float | None = None
    changes: dict[int, list[ShownChange]] = field(default_factory=dict)
    """By the number of the start."""
    figures: list[tuple[int, Figure]] = field(default_factory=list)
    """The results of evaluations, each after the number of its branch."""

    def add(self, decision: Decision, standings: Standings, steering: Steering | None = None) -> None:
        """Take the next decision. With the run's `steering`, changes show numbers in place of `+500`."""
        branch = len(standings.branches) - 1
        changes = decision.changes[-MAX_CHANGES:]
        if steering is not None:
            changes = resolved_changes(changes, steering)
        self.changes[len(standings.starts) - 1] = shown_changes(changes)
        if (record := decision.record) is None:
            return
        if record.validation_loss is not None and math.isfinite(record.validation_loss):
            self._append(Interval(branch, record.step, validation=(record.step, record.validation_loss)))
        if not record.tokens or record.loss is None:
            return
        losses = (record.loss,) if record.local_steps is None else record.local_steps.losses
        self.recent = [*self.recent[1 - RECENT :], (len(losses), record.tokens, record.seconds)]
        for step, loss in enumerate(losses, record.step):
            if math.isfinite(loss):
                self._append(Interval(branch, step, 1, loss, record.tokens / len(losses), record.seconds / len(losses)))
                self.newest_loss = loss
        while len(self.intervals) > MAX_INTERVALS + len(standings.branches):
            self.every *= 2
            narrow = self.intervals
            self.intervals = []
            for one in narrow:
                self._append(one)

    def _append(self, interval: Interval) -> None:
        last = self.intervals[-1] if self.intervals else None
        if last and (last.branch, last.step // self.every) == (interval.branch, interval.step // self.every):
            last.take(interval)
        else:
            self.intervals.append(interval)

    def add_figures(self, figures: Iterable[Figure], standings: Standings) -> None:
        """Take the results of an evaluation of the present model. Beyond a limit, every other evaluation goes."""
        self.figures += [(len(standings.branches) - 1, one) for one in figures]
        if len(self.figures) > MAX_FIGURES:
            kept = set(sorted({one.step for _, one in self.figures}, reverse=True)[::2])
            self.figures = [(branch, one) for branch, one in self.figures if one.step in kept]

    def _counted(self, standings: Standings) -> Iterator[tuple[int, Interval]]:
        """Yield the intervals that have steps of the model, each after its middle step, from 1."""
        for one in self.intervals:
            limit = standings.branches[one.branch].limit
            if one.steps and one.step < limit:
                yield min(one.step + (one.steps + 1) // 2, limit), one

    def loss(self, standings: Standings) -> list[Point]:
        """Return the mean training loss of each interval."""
        return _rounded((step, one.loss / one.steps) for step, one in self._counted(standings))

    def speed(self, standings: Standings) -> list[Point]:
        """Return the tokens per second of each interval."""
        return _rounded((step, one.tokens / one.seconds) for step, one in self._counted(standings) if one.seconds > 0)

    def validation(self, standings: Standings) -> list[Point]:
        """Return the last validation loss of each interval."""
        limits = [branch.limit for branch in standings.branches]
        found = (one for one in self.intervals if limits[one.branch])
        return _rounded(one.validation for one in found if one.validation and one.validation[0] <= limits[one.branch])

    def shown_changes(self, standings: Standings) -> list[ShownChange]:
        """Return the changes that the model has seen. A resume forgets those after its checkpoint."""
        limits: dict[int, float] = {}
        for branch in standings.branches:
            limits[branch.start] = max(limits.get(branch.start, -1), branch.limit or -1)
        limits[len(standings.starts) - 1] = math.inf
        found = [one for start, changes in self.changes.items() for one in changes if one.step <= limits[start]]
        return sorted(found, key=lambda one: one.step)[-MAX_CHANGES:]

    def evaluations(self, standings: Standings) -> list[Evaluation]:
        """Return a series for each metric of each task."""
        series: dict[tuple[str, str], list[Point]] = {}
        for branch, one in self.figures:
            if one.step <= standings.branches[branch].limit:
                series.setdefault((one.task, one.metric), []).append((one.step, one.value))
        return [Evaluation(task, metric, _thinned(_rounded(points))) for (task, metric), points in series.items()]


def _rounded(points: Iterable[Point]) -> list[Point]:
    return sorted({step: float(f"{value:.6g}") for step, value in points if math.isfinite(value)}.items())


def _thinned(points: Sequence[Point], most: int = 100) -> list[Point]:
    return list(points[:: -(len(points) // most + 1)][::-1])
