"""The file `decisions.jsonl` of a run's report: its genesis, and one line for each decision (`decision_lines.py`)."""

from __future__ import annotations

import heapq
import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from actors.steps.consensus.proof import ProvenDecision
from orchestrator.environment.output.files import Journal, placed_lines
from orchestrator.environment.output.ranges import Ranges
from orchestrator.telemetry.ledger.decision_lines import LineReader, LineWriter
from orchestrator.telemetry.ledger.genesis import Genesis, LedgerError
from orchestrator.telemetry.ledger.serving_file import RunIdentity

NAME = "decisions.jsonl"
FORMAT = 5
"""Version of the file. Each change of `Decision` needs a new one, as signatures are about all of its fields. The
genesis of a site that has joined later is marked `joined`: it names no participants, and decisions may be missing."""

# These have whole decisions: of a plain run, of one with local steps, and of a site that has joined later.
FIRST_FORMAT = 2
ROUNDS_FORMAT = 3
JOINED_FORMAT = 4


class LedgerFile:
    """Appends to the ledger in a run's folder. Repeated decisions are left out.

    Args:
        folder: of the report.
        resume: continue the file that is there, instead of renaming it.
    """

    def __init__(self, folder: Path, *, resume: bool = False) -> None:
        self._slots = Ranges()
        self._resumes = resume
        self._beginning: Mapping[str, Any] = {}
        """The newest line with a genesis."""
        self._lines = LineWriter()
        self._has_failed = False
        self._journal = Journal(folder, resume=resume, name=NAME)

    def slots(self) -> Ranges:
        """Return the slots in the file, also those of other writers, such as a participant whose driver has slept."""
        for line in self._journal.news():
            if "genesis" in line:
                self._take_beginning(line)
            elif isinstance(slot := line.get("slot"), int):
                self._slots.add(slot)
        return self._slots

    def _take_beginning(self, line: Mapping[str, Any]) -> None:
        if not continues_run(line):
            self._slots = Ranges()
            self._lines = LineWriter()
        self._beginning = line

    def is_of_other_run(self, genesis: Genesis) -> bool:
        """Whether the file has another run than the one with this beginning. Raises OSError."""
        self.slots()
        return _run_of(self._beginning) not in (None, RunIdentity.of(genesis))

    def begin(self, genesis: Genesis) -> None:
        """A run begins, or a resumed file goes on with its run. Raises OSError; the line is then written later."""
        self.slots()
        line = {"format": FORMAT, **({} if genesis.is_known else {"joined": True}), "genesis": genesis.to_dict()}
        before = self._beginning
        if (self._resumes or not genesis.is_known) and _run_of(before) == RunIdentity.of(genesis):
            if before["format"] == FORMAT and not (genesis.is_known and _is_joined(before)):
                return
            line["continues"] = True
        self._take_beginning(line)
        self._journal.append(line)
        self.sync()

    def add(self, proven: ProvenDecision) -> None:
        """Add a decision of the run that has begun last. Raises OSError; the line is then written later."""
        slot = proven.decision.slot
        if slot in self.slots():
            return
        self._slots.add(slot)
        line = self._lines.line(proven)
        had_failed = self._has_failed
        self._has_failed = True
        if had_failed:  # a full journal drops lines, so the next one must not build on this one
            self._lines = LineWriter()
        self._journal.append(line)
        self._has_failed = False

    def flush(self) -> None:
        """Write lines that could not be written. Raises OSError."""
        self._journal.flush()

    def sync(self) -> None:
        """Make all lines outlast a power cut. Raises OSError."""
        self._journal.sync()

    def close(self) -> None:
        """Close the file."""
        self._journal.close()


class Ledger:
    """The newest run in the ledger of a folder. Each iteration reads its decisions from the file, by slot.

    The lines are mostly in order, so the stretches that are in order are merged, and nothing is sorted in memory.
    Raises LedgerError, also while it is iterated.
    """

    def __init__(self, folder: Path, name: str = NAME) -> None:
        self._path = folder / name
        self._stretches: list[tuple[int, int, int]] = []
        """First slot, and offsets of the beginning and the end."""
        self._rosters: dict[str, int] = {}
        """See `LineReader`."""
        first = self._find_stretches()
        if first is None:
            raise LedgerError(
                f"{folder} has no {NAME}, which has the signatures of the run's participants. The first release and "
                "`tessera reference` write none, so their reports cannot be verified."
            )
        if "genesis" not in first:
            raise LedgerError(
                f"{self._path} does not begin with the run's first participants or its settings. Verify the report "
                "of a site that has begun the run."
            )
        if (found := first.get("format")) not in (FIRST_FORMAT, ROUNDS_FORMAT, JOINED_FORMAT, FORMAT):
            raise LedgerError(
                f"{self._path} has format {found}, and this Tessera reads format {FIRST_FORMAT} to {FORMAT}. Use the "
                "version that has trained the run."
            )
        self.genesis = Genesis.from_dict(first["genesis"], joined=_is_joined(first))

    def _find_stretches(self) -> dict[str, Any] | None:
        """Return the last genesis, or the first line if there is none."""
        first = None
        newest = 0
        for start, end, line in placed_lines(self._path):
            if "genesis" in line:
                first = line
                self._stretches = self._stretches if continues_run(line) else []
                continue
            first = first or line
            slot = _slot(line)
            if isinstance(roster := line.get("roster"), str):
                self._rosters.setdefault(roster, start)
            if self._stretches and self._stretches[-1][2] == start and slot >= newest:
                self._stretches[-1] = (*self._stretches[-1][:2], end)
            else:
                self._stretches.append((slot, start, end))
            newest = slot
        return first

    def __iter__(self) -> Iterator[ProvenDecision]:
        return self.select(lambda slot: True)

    def select(self, is_wanted: Callable[[int], bool]) -> Iterator[ProvenDecision]:
        """Yield the decisions of some slots, without the time that decoding the others would take."""
        waiting = sorted(self._stretches)
        try:
            with self._path.open("rb") as file, self._path.open("rb") as earlier:
                reader = LineReader(earlier, self._rosters)
                while waiting:
                    _, start, end = heapq.heappop(waiting)
                    file.seek(start)
                    while start < end:
                        line = json.loads(text := file.readline())
                        if waiting and _slot(line) > waiting[0][0]:
                            heapq.heappush(waiting, (_slot(line), start, end))
                            break
                        start += len(text)
                        if is_wanted(_slot(line)):
                            yield reader.decision(line)
        except LedgerError:
            raise
        except (OSError, ValueError) as error:
            raise LedgerError(f"{self._path} cannot be read, or was changed meanwhile: {error}") from None


def read_ledger(folder: Path) -> tuple[Genesis, list[ProvenDecision]]:
    """Return the beginning of a short run and all its decisions at once; see `Ledger`. Raises LedgerError."""
    ledger = Ledger(folder)
    return ledger.genesis, list(ledger)


def _slot(line: Mapping[str, Any]) -> int:
    slot = line.get("slot")
    return slot if isinstance(slot, int) else 0


def _run_of(line: Mapping[str, Any]) -> RunIdentity | None:
    try:
        return RunIdentity.of(Genesis.from_dict(line.get("genesis"), joined=True)) if "format" in line else None
    except LedgerError:
        return None


def continues_run(line: Mapping[str, Any]) -> bool:
    """Whether the decisions before a line with a genesis are of the same run."""
    return _is_joined(line) or line.get("continues") is True


def _is_joined(line: Mapping[str, Any]) -> bool:
    return line.get("format") == JOINED_FORMAT or (line.get("format") == FORMAT and line.get("joined") is True)
