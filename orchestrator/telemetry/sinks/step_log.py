"""Gives a connection to a tracker its steps in order: those that arrive, and those that only the journals have.

A tracker such as wandb misses steps that are trained while no driver runs, and loses those that it had buffered when it
was killed. The reports' *journals* have a line for every step. `TrackerSink` makes a `StepLog` for each connection,
which fills such gaps from the journals. A *start* is one launch of a training, and the *curves* are the tracker's run
that all its starts share.

For example, wandb has steps 0 to 99, and a new driver first sees step 150. `skip(100, ...)` says what wandb has. `add`
of step 150 then counts the tokens of steps 0 to 99, logs 100 to 149 from the journals, and logs 150. `finish` logs
whatever the journals have beyond the last `add`.
"""

from __future__ import annotations

import contextlib
import math
from array import array
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from orchestrator.environment.output.files import Journal, placed_lines
from orchestrator.telemetry.sinks.figures import Figures, is_step

Line = dict[str, Any]
Position = tuple[float, float]
"""Era and step. A rollback begins a new era, so this grows throughout a start."""


class StepLog:
    """Logs steps with the tokens so far. Before each, it logs the earlier ones that the tracker lacks.

    Args:
        log: gives the tracker the figures of one step.
        figures_of: returns the figures of a journal's line.
        folder: the report folder of the present start.
        reports: the report folders of all starts with these curves.
        trunk: the report folders of the training from which this one has branched. Only their tokens are counted.
    """

    def __init__(
        self,
        log: Callable[[Figures], None],
        figures_of: Callable[[Line], Figures | None],
        folder: Path,
        reports: Iterable[Path],
        trunk: Iterable[Path] = (),
    ) -> None:
        self._log = log
        self._figures_of = figures_of
        self._folder = folder
        self._reports = set(reports)
        self._trunk = set(trunk)
        self._journal = _JournalReader(folder)
        self._tokens = _TokenCount()
        self._position: Position = (-1, -1)
        """The position of the newest step with a loss that has arrived, or that the present start's journal has given.
        """
        self._found: set[tuple[int, float | None]] = set()
        """Step and loss of the rows that the tracker already has from `complete_before` on."""
        self._has_begun = False
        self.complete_before = 0
        """Steps before this one are not taken from the journals."""
        self.next_step = 0
        """The step after the last one with a loss that the tracker has."""

    def skip(self, complete_before: int, rows: Iterable[Figures]) -> None:
        """Leave out what the tracker has already: all steps before one, and those among these rows."""
        self.complete_before = complete_before
        self.next_step = complete_before
        self._found.update((row["step"], row.get("loss")) for row in rows if is_step(row))

    def add(self, figures: Figures, era: int) -> None:
        """Log a step that has just been committed."""
        position = (era, figures["step"])
        self._catch_up(position)
        self._log_step(figures)
        if "tokens" in figures:
            self._position = max(self._position, position)

    def finish(self) -> None:
        """Log the steps that only the journals have."""
        self._catch_up((math.inf, math.inf))

    def _catch_up(self, end: Position) -> None:
        """Log the journaled steps before `end` that the tracker lacks. The first call also reads the earlier starts."""
        if not self._has_begun:
            self._has_begun = True
            self.complete_before = int(min(self.complete_before, end[1]))  # the later ones are trained again
            for folder, line in _readable(_earlier_lines(self._reports | self._trunk, self._folder, end[1])):
                self._take(line, is_own=folder in self._reports)
        for line in _readable(self._journal.lines_before(end)):
            if _position(line) > self._position:
                self._take(line, is_own=True)
                if line["tokens"]:
                    self._position = _position(line)

    def _take(self, line: Line, *, is_own: bool) -> None:
        """Log a journal's line if it is of these curves and the tracker lacks it. Otherwise only count its tokens."""
        step = line["step"]
        is_logged = step < self.complete_before or (step, line.get("loss")) in self._found
        if is_own and not is_logged and (figures := self._figures_of(line)):
            self._log_step(figures)
        elif line["tokens"]:
            self._tokens.add(step, line["tokens"])
            self.next_step = max(self.next_step, step + 1)

    def _log_step(self, figures: Figures) -> None:
        step = figures["step"]
        tokens = figures.get("tokens", 0)
        so_far = self._tokens.add(step, tokens)
        self._log(figures | {"tokens_so_far": so_far} if so_far else figures)
        if tokens:
            self.complete_before = 0  # all that follows is new, also if it repeats an earlier step
            self.next_step = step + 1
        else:  # the closing record, which only validates
            self._found.add((step, None))


def has_journaled_steps(folder: Path) -> bool:
    """Whether the journal of the present start has a step."""
    with contextlib.suppress(OSError):
        return bool(_first_line(folder / Journal.NAME))
    return False


def _readable(lines: Iterable[Any]) -> Iterable[Any]:
    """Yield the lines until one cannot be read. A broken journal must not cost the tracker the steps that arrive."""
    with contextlib.suppress(OSError):
        yield from lines


class _TokenCount:
    """The tokens that a model has been trained on up to each step. A step that is repeated replaces the earlier one."""

    def __init__(self) -> None:
        self._before = array("q", [0])
        """Step -> the tokens of all steps before it."""

    def add(self, step: int, tokens: int) -> int:
        """Return the tokens up to and including this step. Steps that are unknown count as much as this one."""
        before = self._before
        while len(before) <= step + 1:
            before.append(before[-1] + tokens)
        before[step + 1] = before[step] + tokens
        return before[step + 1]


class _JournalReader:
    """Follows the journal of the present start, to which other processes may append, too."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / Journal.NAME
        self._offset = 0

    def lines_before(self, position: Position) -> Iterator[Line]:
        """Yield the lines that were not read yet, up to the first one at this position or beyond. Raises OSError."""
        for _, end, line in placed_lines(self._path, self._offset):
            if _has_step(line):
                if _position(line) >= position:
                    return
                yield line
            self._offset = end


def _earlier_lines(folders: Iterable[Path], present: Path, first_step: float) -> Iterator[tuple[Path, Line]]:
    """Yield the steps of earlier starts that lead to the present one, each with its folder. Raises OSError.

    Each start counts up to the step at which a later one has begun, since that has given up the others.

    Args:
        folders: the report folders of the starts.
        present: the folder of the present start, whose own journal is left out.
        first_step: where the present start begins, if its journal has no earlier one.
    """
    own = present / Journal.NAME
    journals = {path for folder in folders for path in folder.glob("metrics*.jsonl")} - {own}
    beginnings = {path: line for path in journals if (line := _first_line(path))}
    end = min(first_step, _first_line(own).get("step", math.inf))
    counted = []
    for path in sorted(beginnings, key=lambda path: beginnings[path].get("time", 0), reverse=True):
        if beginnings[path]["step"] < end:
            counted.append((path, end))
            end = beginnings[path]["step"]
    for path, end in reversed(counted):
        for _, _, line in placed_lines(path):
            if _has_step(line) and line["step"] < end:
                yield path.parent, line


def _first_line(path: Path) -> Line:
    return next((line for _, _, line in placed_lines(path) if _has_step(line)), {})


def _position(line: Line) -> Position:
    return line.get("era", 0), line["step"]


def _has_step(line: Line) -> bool:
    return isinstance(line.get("step"), int) and line["step"] >= 0 and isinstance(line.get("tokens"), int)
