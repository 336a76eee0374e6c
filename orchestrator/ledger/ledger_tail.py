"""Follows a ledger while it grows, and reads each of its lines only once."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

from actors.steps.consensus.proof import ProvenDecision
from orchestrator.environment.output.files import placed_lines
from orchestrator.ledger.decision_lines import LineReader
from orchestrator.ledger.ledger_file import NAME
from orchestrator.ledger.ledger_index import continues_run
from orchestrator.telemetry.records.genesis import Genesis


def ledgers_in(folder: Path) -> list[Path]:
    """Return the ledgers that the starts of a site have left in its report folder, the oldest first."""
    numbered = sorted(folder.glob(NAME.replace(".", ".*.")), key=lambda path: (len(path.name), path.name))
    return [*numbered, folder / NAME]


class LedgerTail:
    """The newest run in a file that need not exist yet. Its methods raise OSError and LedgerError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._begin(0)

    def _begin(self, inode: int) -> None:
        self._inode = inode
        self._end = 0
        self._rosters: dict[str, int] = {}
        """See `LineReader`."""
        self._offsets: dict[int, int] = {}
        """Slot -> its line, of the decisions that were not yielded yet."""
        self._awaited = 0
        """A missing slot at which the last call has stopped."""
        self.genesis: Genesis | None = None

    def look(self) -> None:
        """Find the lines that were added, or those of a file that has taken its place."""
        with contextlib.suppress(FileNotFoundError):
            if (inode := self._path.stat().st_ino) != self._inode:
                self._begin(inode)
        for start, end, line in placed_lines(self._path, self._end):
            if "genesis" in line:
                self.genesis = Genesis.from_dict(line["genesis"], joined=True)
                self._offsets = self._offsets if continues_run(line) else {}
            elif isinstance(slot := line.get("slot"), int):
                self._offsets.setdefault(slot, start)
                if isinstance(roster := line.get("roster"), str):
                    self._rosters.setdefault(roster, start)
            self._end = end

    def after(self, slot: int, *, is_complete: bool) -> Iterator[ProvenDecision]:
        """Yield the later decisions that were found, in order.

        Unless the file `is_complete`, a missing one is awaited until the next call: another participant may bring it.
        """
        self._offsets = {one: offset for one, offset in self._offsets.items() if one > slot}
        with self._path.open("rb") as file, self._path.open("rb") as earlier:
            reader = LineReader(earlier, self._rosters)
            is_late = is_complete or self._awaited == slot + 1
            for one in sorted(self._offsets):
                if one > slot + 1 and not is_late:
                    self._awaited = slot + 1
                    return
                file.seek(self._offsets.pop(one))
                yield reader.decision(json.loads(file.readline()))
                slot = one
