"""Gives one connection to wandb its steps in order: those that arrive, and those that only the journals have."""

from __future__ import annotations

import contextlib
import json
import math
import struct
import zlib
from array import array
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from orchestrator.environment.output.files import Journal, placed_lines
from orchestrator.environment.output.ranges import Ranges

Figures = dict[str, Any]
Line = dict[str, Any]

_FILE_HEADER_BYTES = 7
_BLOCK_BYTES = 32_768
_CHUNK_HEADER = struct.Struct("<IHB")
"""Checksum, length, and the chunk's place in its record."""
_WHOLE = 1
_LAST = 4


class StepLog:
    """Logs steps with the tokens so far. Before each, it logs the earlier ones that wandb lacks.

    wandb lacks the steps that were trained without a command, and those that it held when it was killed.

    Args:
        log: gives wandb the figures of one step.
        figures_of: returns those of a journal's line.
        folder: of the present start's report.
        reports: the report folders of all starts with these curves.
        trunk: those of the training run from which this one has branched. They only count for the tokens.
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
        self._trained = Ranges()
        """The steps with a loss that this connection has logged."""
        self._found: set[tuple[int, float | None]] = set()
        """Step and loss of all else that wandb has from `complete_before` on."""
        self._has_begun = False
        self.complete_before = 0
        """Steps before this one are not taken from the journals."""
        self.next_step = 0
        """The step after the last one with a loss that wandb has."""

    def skip(self, complete_before: int, files: Iterable[Path]) -> None:
        """Leave out what wandb has already: all steps before one, and those in these offline files."""
        self.complete_before = complete_before
        self.next_step = complete_before
        for path in files:
            with contextlib.suppress(OSError):  # its steps are logged again
                rows = (row for row in logged_rows(path) if "control_bytes" in row)  # no changes or evaluations
                self._found.update((row["step"], row.get("loss")) for row in rows)

    def add(self, figures: Figures) -> None:
        """Log a step that has just been committed."""
        self._catch_up(figures["step"])
        self._log_step(figures)

    def finish(self) -> None:
        """Log the steps that only the journals have."""
        self._catch_up(math.inf)

    def _catch_up(self, step: float) -> None:
        if not self._has_begun:
            self._has_begun = True
            self.complete_before = int(min(self.complete_before, step))  # the later ones are trained again
            for folder, line in _readable(_earlier_lines(self._reports | self._trunk, self._folder, step)):
                self._take(line, is_own=folder in self._reports)
        for line in _readable(self._journal.lines_before(step)):
            self._take(line, is_own=True)

    def _take(self, line: Line, *, is_own: bool) -> None:
        step = line["step"]
        loss = line.get("loss")
        is_logged = step < self.complete_before or step in self._trained or (step, loss) in self._found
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
            self._trained.add(step)
            self.next_step = step + 1
        else:  # the closing record, which only validates
            self._found.add((step, None))


def _readable(lines: Iterable[Any]) -> Iterable[Any]:
    """Yield the lines until one cannot be read. A broken journal must not cost wandb the steps that arrive."""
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

    def lines_before(self, step: float) -> Iterator[Line]:
        """Yield the lines that were not read yet, up to the first one of this step or a later one. Raises OSError."""
        for _, end, line in placed_lines(self._path, self._offset):
            if _is_step(line):
                if line["step"] >= step:
                    return
                yield line
            self._offset = end


def _earlier_lines(folders: Iterable[Path], present: Path, first_step: float) -> Iterator[tuple[Path, Line]]:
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


# Reads the steps in wandb's offline files, also in one whose writer was killed.
#
# Such a file is a log in LevelDB's format, after a header of wandb's own. Its records are protocol buffers.


def offline_files(folder: Path, id_: str = "*") -> list[Path]:
    """Return the files of the run with this id, or of all, in the folder that wandb was given. The oldest is first."""
    return sorted(folder.glob(f"wandb/offline-run-*/run-{id_}.wandb"))


def logged_rows(path: Path) -> Iterator[dict[str, Any]]:
    """Yield what was given to each call of wandb's `log`. Raises OSError."""
    from wandb.proto.wandb_internal_pb2 import Record

    for data in _records(path):
        if items := Record.FromString(data).history.item:
            yield {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items}


def has_steps(path: Path) -> bool:
    """Whether anything was logged to a file."""
    try:
        return any(logged_rows(path))
    except OSError:
        return False


def _records(path: Path) -> Iterator[bytes]:
    """Yield the records up to the first one that is incomplete or damaged."""
    record = b""
    start = _FILE_HEADER_BYTES
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            while start + _CHUNK_HEADER.size <= len(block):  # a shorter rest of a block is padding
                checksum, length, place = _CHUNK_HEADER.unpack_from(block, start)
                end = start + _CHUNK_HEADER.size + length
                chunk = block[start + _CHUNK_HEADER.size : end]
                if zlib.crc32(bytes([place]) + chunk) != checksum:
                    return
                record += chunk
                if place in (_WHOLE, _LAST):
                    yield record
                    record = b""
                start = end
            start = 0
