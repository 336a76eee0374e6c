"""The records that every run of a whole installation keeps: its ledger, those of its earlier cuts, and its tallies."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import override

from actors.interface.tallies import Tally
from actors.steps.consensus.proof import ProvenDecision
from orchestrator.environment.output.files import placed_lines
from orchestrator.ledger.cuts import CUTS, cut_folder, earlier_runs, is_same_training
from orchestrator.ledger.ledger_file import NAME, Ledger, LedgerFile
from orchestrator.ledger.ledger_index import index_of
from orchestrator.ledger.ledger_tail import LedgerTail
from orchestrator.ledger.serving_file import add_tallies, counted_requests
from orchestrator.telemetry.records.eras import first_era
from orchestrator.telemetry.records.genesis import Genesis, LedgerError, RunIdentity
from orchestrator.telemetry.records.run_records import EarlierRun, RunRecords, SlotFilter

MAX_ANSWER_BYTES = 32 << 20
"""The size at which an answer with decisions ends. The driver then asks again."""


class SignedRecords(RunRecords):
    """See `RunRecords` for what each method has to do. The genesis is the ledger's first line."""

    def __init__(self, folder: Path, *, resume: bool) -> None:
        super().__init__(folder, resume=resume)
        self._file = LedgerFile(folder, resume=resume)

    @staticmethod
    @override
    def genesis_in(folder: Path) -> Genesis:
        return Ledger(folder).genesis

    @staticmethod
    @override
    def decisions_in(folder: Path) -> Iterable[ProvenDecision]:
        return Ledger(folder) if (folder / NAME).is_file() else ()

    @staticmethod
    @override
    def left_for_driver(folder: Path, after: int) -> list[ProvenDecision]:
        path = folder / NAME
        _, _, first_line = next(placed_lines(path), (0, 0, {}))
        if not first_line or "genesis" in first_line:  # only a driver writes the genesis
            return []
        tail = LedgerTail(path)
        tail.look()
        found = []
        weight = 0
        for proven in tail.after(after, is_complete=True):
            found.append(proven)
            weight += proven.weight
            if weight > MAX_ANSWER_BYTES:
                break
        return found

    @staticmethod
    @override
    def add_tallies(folder: Path, tallies: Sequence[Tally]) -> None:
        add_tallies(folder, tallies)

    @override
    def is_of_other_run(self, genesis: Genesis) -> bool:
        return self._file.is_of_other_run(genesis)

    @override
    def make_room_for(self, genesis: Genesis) -> bool:
        with contextlib.suppress(LedgerError):
            earlier = Ledger(self._folder, is_own=True).genesis
            if is_same_training(genesis, earlier):
                self._file.close()
                folder = cut_folder(self._folder, earlier)
                folder.mkdir(parents=True, exist_ok=True)
                (self._folder / NAME).replace(folder / NAME)
                with contextlib.suppress(FileNotFoundError):  # a short ledger has none
                    index_of(self._folder / NAME).replace(index_of(folder / NAME))
                self._file = LedgerFile(self._folder, resume=True)
                return True
        return False

    @override
    def begin(self, genesis: Genesis) -> None:
        self._file.begin(genesis)

    @override
    def add(self, proven: ProvenDecision) -> None:
        self._file.add(proven)

    @override
    def select(self, is_wanted: SlotFilter) -> Iterable[ProvenDecision]:
        return Ledger(self._folder, is_own=True).select(is_wanted)

    @override
    def earlier_runs(self, genesis: Genesis, read: Mapping[str, int]) -> tuple[list[EarlierRun], dict[str, int]]:
        sizes = {path.parent.name: path.stat().st_size for path in (self._folder / CUTS).glob(f"t*/{NAME}")}
        newest_first = sorted(sizes, key=lambda name: (len(name), name), reverse=True)
        grown = [place for place, name in enumerate(newest_first) if read.get(name) != sizes[name]]
        ledgers = {}
        for name in newest_first[: max(grown, default=-1) + 1]:  # the later cuts say up to which step a cut counts
            with contextlib.suppress(LedgerError):
                ledger = Ledger(self._folder / CUTS / name, is_own=True)
                ledgers[ledger.genesis.config_hash] = ledger
        chain = earlier_runs(genesis, [ledger.genesis for ledger in ledgers.values()])
        runs = [EarlierRun(first_era(run.settings), end, ledgers[run.config_hash].select) for run, end in chain]
        return runs[::-1], sizes

    @override
    def served(self, run: RunIdentity) -> tuple[int, int]:
        return counted_requests(self._folder, run)

    @override
    def flush(self) -> None:
        self._file.flush()

    @override
    def sync(self) -> None:
        self._file.sync()

    @override
    def close(self) -> None:
        self._file.close()
