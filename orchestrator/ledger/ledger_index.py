"""Where the lines of a ledger are. The writer of a long one keeps this beside it, so that it reads only new lines."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from pydantic import TypeAdapter

from checkpoint.storage.atomic_file import atomic_write
from orchestrator.environment.output.files import JournalPrefix, placed_lines
from orchestrator.environment.output.ranges import Ranges

FORMAT = 5
"""Version of the file. Each change of `Decision` needs a new one, as signatures are about all of its fields. The
genesis of a site that has joined later is marked `joined`: it names no participants, and decisions may be missing."""

# These have whole decisions: of a plain run, of one with local steps, and of a site that has joined later.
FIRST_FORMAT = 2
ROUNDS_FORMAT = 3
JOINED_FORMAT = 4

STRETCH_BYTES = 1 << 18
"""A reader of one decision reads at most about this much. So much of a ledger may also be without a stored index."""


class Stretch(NamedTuple):
    """Consecutive lines whose slots are in order."""

    first: int
    start: int
    end: int
    """These two are offsets in the file."""
    last: int


@dataclass
class LedgerIndex:
    """Describes the newest run in a ledger. Its methods raise OSError."""

    prefix: JournalPrefix = field(default_factory=JournalPrefix)
    """The part of the file that it is about."""
    beginning: dict[str, Any] | None = None
    """The last line with a genesis, or the first line if there is none."""
    stretches: list[Stretch] = field(default_factory=list)
    rosters: dict[str, int] = field(default_factory=dict)
    """See `LineReader`."""
    slots: list[tuple[int, int]] = field(default_factory=list)
    """The first and the last one of each range."""

    @staticmethod
    def scanned(path: Path) -> LedgerIndex:
        """Read a whole ledger. A check of somebody's records must not go by their index."""
        index = LedgerIndex()
        index._extend(path)
        return index

    @staticmethod
    def kept(path: Path) -> LedgerIndex:
        """Read what is new in one of this site's own ledgers, and store the index if that was much."""
        index = LedgerIndex()
        with contextlib.suppress(OSError, ValueError):
            stored = _INDEX.validate_json(index_of(path).read_bytes())
            index = stored if stored.prefix.is_of(path) else index
        before = index.prefix.end
        index._extend(path)
        if index.prefix.end > before + STRETCH_BYTES:
            # Without it, the next start only takes longer.
            with contextlib.suppress(OSError, ValueError), atomic_write(index_of(path), 0o644) as file:
                file.write(_INDEX.dump_json(index))
        return index

    def _extend(self, path: Path) -> None:
        slots = Ranges.of(self.slots)
        end = self.prefix.end
        for start, end, line in placed_lines(path, self.prefix.end):
            if "genesis" in line:
                self.beginning = line
                if not continues_run(line):
                    self.stretches = []
                    slots = Ranges()
                continue
            self.beginning = self.beginning or line
            if isinstance(line.get("slot"), int):
                slots.add(line["slot"])
            if isinstance(roster := line.get("roster"), str):
                self.rosters.setdefault(roster, start)
            self._add(Stretch(slot_of(line), start, end, slot_of(line)))
        self.slots = slots.ranges()
        if end != self.prefix.end:
            self.prefix = JournalPrefix.of(path, end)

    def _add(self, line: Stretch) -> None:
        last = self.stretches[-1] if self.stretches else None
        if last and last.end == line.start and last.last <= line.first and last.end - last.start < STRETCH_BYTES:
            self.stretches[-1] = last._replace(end=line.end, last=line.last)
        else:
            self.stretches.append(line)


_INDEX = TypeAdapter(LedgerIndex)


def index_of(ledger: Path) -> Path:
    """Return the file with the index of a ledger. It may be deleted at any time."""
    return ledger.with_suffix(".index")


def slot_of(line: Mapping[str, Any]) -> int:
    """Return the slot of a line; 0 if it names none."""
    slot = line.get("slot")
    return slot if isinstance(slot, int) else 0


def continues_run(line: Mapping[str, Any]) -> bool:
    """Whether the decisions before a line with a genesis are of the same run."""
    return is_joined(line) or line.get("continues") is True


def is_joined(line: Mapping[str, Any]) -> bool:
    """Whether a line with a genesis is that of a site which has joined later."""
    return line.get("format") == JOINED_FORMAT or (line.get("format") == FORMAT and line.get("joined") is True)
