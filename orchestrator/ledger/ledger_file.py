"""The file `decisions.jsonl` of a run's report: its genesis, and one line for each decision (`decision_lines.py`)."""

from __future__ import annotations

import contextlib
import heapq
import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from actors.steps.consensus.proof import ProvenDecision
from orchestrator.environment.output.files import Journal
from orchestrator.environment.output.ranges import Ranges
from orchestrator.ledger.decision_lines import LineReader, LineWriter
from orchestrator.ledger.ledger_index import (
    FIRST_FORMAT,
    FORMAT,
    JOINED_FORMAT,
    ROUNDS_FORMAT,
    STRETCH_BYTES,
    LedgerIndex,
    Stretch,
    continues_run,
    is_joined,
    slot_of,
)
from orchestrator.telemetry.records.genesis import Genesis, LedgerError, RunIdentity
from orchestrator.telemetry.records.run_records import LEDGER

NAME = LEDGER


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
        self._indexed = 0
        """The size of the file when its index was last brought up to date."""
        with contextlib.suppress(OSError):  # `slots` then reads the file, or raises that error
            index = LedgerIndex.kept(self._journal.path)
            self._slots = Ranges.of(index.slots)
            self._beginning = index.beginning if index.beginning and "genesis" in index.beginning else {}
            self._journal.known = self._indexed = index.prefix.end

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
            if before["format"] == FORMAT and not (genesis.is_known and is_joined(before)):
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
        if self._journal.known > self._indexed + STRETCH_BYTES:
            self._indexed = LedgerIndex.kept(self._journal.path).prefix.end

    def close(self) -> None:
        """Close the file."""
        self._journal.close()


class Ledger:
    """The newest run in the ledger of a folder. Each iteration reads its decisions from the file, by slot.

    The lines are mostly in order, so the stretches that are in order are merged, and nothing is sorted in memory.
    Raises LedgerError, also while it is iterated.

    Args:
        folder: of the report.
        name: of the file.
        is_own: whether this site writes it, and so can go by the index beside it.
    """

    def __init__(self, folder: Path, name: str = NAME, *, is_own: bool = False) -> None:
        self._path = folder / name
        self._index = LedgerIndex.kept(self._path) if is_own else LedgerIndex.scanned(self._path)
        first = self._index.beginning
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
        self.genesis = Genesis.from_dict(first["genesis"], joined=is_joined(first))

    @property
    def gapless_slots(self) -> int:
        """The slot up to which it has all decisions of the run."""
        return next((last for first, last in self._index.slots if first <= 1 <= last), 0)

    def __iter__(self) -> Iterator[ProvenDecision]:
        return self.select(lambda slot: True)

    def select(self, is_wanted: Callable[[int], bool]) -> Iterator[ProvenDecision]:
        """Yield the decisions of some slots, without the time that reading the others would take."""
        waiting = sorted(stretch[:3] for stretch in self._index.stretches if _may_have(stretch, is_wanted))
        try:
            with self._path.open("rb") as file, self._path.open("rb") as earlier:
                reader = LineReader(earlier, self._index.rosters)
                while waiting:
                    _, start, end = heapq.heappop(waiting)
                    file.seek(start)
                    while start < end:
                        line = json.loads(text := file.readline())
                        if waiting and slot_of(line) > waiting[0][0]:
                            heapq.heappush(waiting, (slot_of(line), start, end))
                            break
                        start += len(text)
                        if is_wanted(slot_of(line)):
                            yield reader.decision(line)
        except LedgerError:
            raise
        except (OSError, ValueError) as error:
            raise LedgerError(f"{self._path} cannot be read, or was changed meanwhile: {error}") from None


def read_ledger(folder: Path) -> tuple[Genesis, list[ProvenDecision]]:
    """Return the beginning of a short run and all its decisions at once; see `Ledger`. Raises LedgerError."""
    ledger = Ledger(folder)
    return ledger.genesis, list(ledger)


def _may_have(stretch: Stretch, is_wanted: Callable[[int], bool]) -> bool:
    is_sparse = stretch.last - stretch.first > stretch.end - stretch.start  # a damaged line may name any slot
    return is_sparse or any(map(is_wanted, range(stretch.first, stretch.last + 1)))


def _run_of(line: Mapping[str, Any]) -> RunIdentity | None:
    try:
        return RunIdentity.of(Genesis.from_dict(line.get("genesis"), joined=True)) if "format" in line else None
    except LedgerError:
        return None
