"""Fetches the ledgers of a training's earlier cuts from the club's store, also of those without this lab."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import chain
from pathlib import Path

from actors.club.decision_archive import pages_among
from checkpoint.format.errors import StoreError
from checkpoint.storage.store import Store
from orchestrator.club.folder.missed_records import LOOK_S, MissedDecisions, files_by_run
from orchestrator.ledger.cuts import begins_training, cut_folder, earlier_runs, first_commit, first_timeline
from orchestrator.ledger.ledger_file import NAME, Ledger, LedgerFile
from orchestrator.telemetry.records.genesis import Genesis, LedgerError
from orchestrator.trustees.stored_runs import StoredRuns

log = logging.getLogger("tessera.telemetry")
WHOLE = "whole"
"""The file beside an earlier ledger that has all steps which count."""


class EarlierCuts:
    """Completes the folder `cuts` of a report. No failure of the store or of the disk stops the run.

    Args:
        report: the folder.
        store: of the club.
        genesis: of the present run.
        take: is told, without slots of the present run, that decisions were added.
    """

    def __init__(self, report: Path, store: Store, genesis: Genesis, take: Callable[[Sequence[int]], None]) -> None:
        self._report = report
        self._store = store
        self._runs = StoredRuns(store)
        self._genesis = genesis
        self._take = take
        self._is_whole = False
        self._look_at = -math.inf
        self._problem = ""

    def look(self, *, is_last: bool = False) -> None:
        """Add the decisions that have come to the store, unless that was done a moment ago."""
        if not self._is_whole and (is_last or time.monotonic() >= self._look_at):
            try:
                self._fetch()
            except (OSError, StoreError, LedgerError) as error:
                if str(error) != self._problem:
                    log.warning("The records of earlier cuts cannot be completed now: %s", error)
                self._problem = str(error)
            self._look_at = time.monotonic() + LOOK_S

    def _fetch(self) -> None:
        has_added = False
        is_whole = True
        later = self._genesis
        stored = [run.genesis for run in self._runs.named(later.run_id)]
        files = files_by_run(self._store)
        for genesis, end in earlier_runs(self._genesis, stored):
            folder = cut_folder(self._report, genesis)
            if not (folder / WHOLE).exists():
                has_added |= self._complete(folder, genesis, later, files.get(genesis.config_hash, []))
                is_whole &= (folder / WHOLE).exists() or not end  # it may have made no decision
            later = genesis
        self._is_whole = is_whole and begins_training(later)
        if has_added:
            self._take(())

    def _complete(self, folder: Path, genesis: Genesis, later: Genesis, listed: Sequence[str]) -> bool:
        """Fetch the decisions of a run, and mark it if they reach the checkpoint of the `later` one."""
        if not pages_among(listed, genesis.config_hash) and not (folder / NAME).exists():
            return False
        if not (folder / NAME).exists():
            folder.mkdir(parents=True, exist_ok=True)
            with closing(LedgerFile(folder)) as file:
                file.begin(genesis)
        with closing(MissedDecisions(folder, self._store)) as missed:
            added = missed.fetch(newest=True, listed=listed)
        # After a rollback, the step that counts may be a later decision than the first one that has reached it.
        rollbacks = (later.settings["checkpoint"].get("resume_timeline") or 0) - first_timeline(genesis)
        ledger = Ledger(folder, is_own=True)
        gapless = ledger.gapless_slots
        # The last decision has reached it, unless the trustees have gone back.
        candidates = chain(
            ledger.select(lambda slot: 0 < slot == gapless), ledger.select(lambda slot: 0 < slot < gapless)
        )
        decisions = (proven.decision for proven in candidates)
        if any(one.step >= first_commit(later) and len(one.rollbacks) >= rollbacks for one in decisions):
            (folder / WHOLE).touch()
        return bool(added)
