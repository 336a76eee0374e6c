"""Reads the steps of a training run from the journals of all its starts, and counts its tokens."""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from orchestrator.environment.output.files import Journal, placed_lines

Line = dict[str, Any]


class TokenCount:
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


class JournalReader:
    """Follows the journal of the present start, to which other processes may append, too."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / Journal.NAME
        self._offset = 0

    def lines_before(self, step: float) -> Iterator[Line]:
        """Yield the lines that were not read yet, up to the first one of this step or a later one. Raises OSError."""
        for _, end, line in placed_lines(self._path, self._offset):
            if _is_step(line):
                if line["step"] >= step:
                    return
                yield line
            self._offset = end


def earlier_lines(folders: Iterable[Path], present: Path, first_step: float) -> Iterator[tuple[Path, Line]]:
    """Yield the steps of earlier starts that lead to the present one, each with its folder. Raises OSError.

    Each start counts up to the step at which a later one has begun, since that has given up the others.

    Args:
        folders: of the starts' reports.
        present: the folder of the present start, whose own journal is left out.
        first_step: of the present start, if its journal has no earlier one.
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
            if _is_step(line) and line["step"] < end:
                yield path.parent, line


def _first_line(path: Path) -> Line:
    return next((line for _, _, line in placed_lines(path) if _is_step(line)), {})


def _is_step(line: Line) -> bool:
    return isinstance(line.get("step"), int) and line["step"] >= 0 and isinstance(line.get("tokens"), int)
