"""Completes the records of a hosted run from its store, with what has happened while this machine was off."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path

from actors.club.decision_archive import RECORDS, Page, pages_among, pages_of
from actors.interface.tallies import Tally, TallyBook
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.consensus.roster import UNREADABLE
from checkpoint import mailbox
from checkpoint.format.errors import StoreError
from checkpoint.storage.retry import RetryPolicy
from checkpoint.storage.store import Store
from orchestrator.audit.verification.progress import Shown, not_shown
from orchestrator.audit.verification.served_tokens import members_of, why_invalid
from orchestrator.config.run_config import RunConfig
from orchestrator.ledger import serving_file
from orchestrator.ledger.ledger_file import Ledger, LedgerFile
from orchestrator.ledger.proofs.proven_run import DecisionChain, follow, proofs_of
from orchestrator.run.participants.report import report_folder
from orchestrator.telemetry.records.genesis import Genesis, LedgerError, RunIdentity
from orchestrator.trustees.stored_runs import StoredRuns

log = logging.getLogger("tessera.telemetry")

# The time between two looks into the store. Each request to a bucket costs money.
LOOK_S = 5.0
BUCKET_LOOK_S = 60.0

TALLIES_S = 900.0
"""The least time between two files with this machine's serving records, except for the last one."""
FILE_TALLIES = 16
"""This many full tallies fit into one file of the store."""
OF_OTHERS = "serving.others.jsonl"


def files_by_run(store: Store) -> dict[str, list[str]]:
    """Return the paths of all pages and serving records, by the hash of their run's settings. Raises StoreError."""
    found = defaultdict(list)
    for path in mailbox.listed(store, RECORDS):
        found[path.partition("-")[2].partition("-")[0]].append(path)
    return dict(found)


def begun_genesis(store: Store, proposed: Sequence[Genesis]) -> Genesis:
    """Return the one whose founders have signed the run's first decision; without that, the first. Raises StoreError.

    A host stores a genesis when it proposes a run, and may propose the same config again with other founders.
    """
    has_rivals = any(one.view != proposed[0].view for one in proposed)
    pages = pages_of(store, proposed[0].config_hash) if has_rivals else []
    first = [one for page in pages if page.first <= 1 for one in page.read(store) if one.decision.slot == 1]
    for genesis, proven in product(proposed, first):
        with contextlib.suppress(*UNREADABLE):
            if not DecisionChain(proofs_of(genesis), genesis.view).follow(proven):
                return genesis
    return proposed[0]


class MissedDecisions:
    """Adds the decisions that the ledger of a folder lacks, after checking their signatures.

    Its methods raise OSError, StoreError and LedgerError.
    """

    def __init__(self, folder: Path, store: Store, shown: Shown = not_shown) -> None:
        self._shown = shown
        self._folder = folder
        self._store = store
        self.genesis = Ledger(folder, is_own=True).genesis
        self._file = LedgerFile(folder, resume=True)
        self._tried: object = None
        """The gaps and pages with which the last look has found nothing."""

    def fetch(self, *, newest: bool, listed: Sequence[str] | None = None) -> list[int]:
        """Return the slots that were added. Without `newest`, those after the last one are left to the poll.

        `listed` has the run's files in the store, if the caller knows them.
        """
        paths = mailbox.listed(self._store, RECORDS) if listed is None else listed
        pages = pages_among(paths, self.genesis.config_hash)
        added = list[int]()
        founding = self._founding()
        while (gaps := self._gaps(pages, newest)) and (gaps, founding) != self._tried:
            ledger = Ledger(self._folder, is_own=True)
            before = {first - 1 for first, _, _ in gaps}
            views = {one.decision.slot: one.decision.view for one in ledger.select(before.__contains__)}
            for first, last, overlapping in gaps:
                chain = DecisionChain(proofs_of(founding), views.get(first - 1, founding.view))
                chain.slot = first - 1
                for proven in self._proven(chain, last, overlapping) if chain.view.members else ():
                    self._file.add(proven)
                    added.append(proven.decision.slot)
            self._tried = gaps, founding
        if added:
            self._file.sync()
        if founding is not self.genesis and [first for first, _ in self._file.slots().ranges()] == [1]:
            self._file.begin(founding)  # all decisions can now be traced to the owner
            self.genesis = founding
        return added

    def _gaps(self, pages: Sequence[Page], newest: bool) -> list[tuple[int, float, list[Page]]]:
        """Return the first and the last slot of each gap for which there are pages, and these pages."""
        known = self._file.slots().ranges()
        ends = [*(first - 1 for first, _ in known), *[math.inf] * newest]
        gaps = zip([1, *(last + 1 for _, last in known)], ends, strict=False)
        found = [(a, b, [one for one in pages if max(a, one.first) <= min(b, one.last)]) for a, b in gaps]
        return [gap for gap in found if gap[2]]

    def _proven(self, chain: DecisionChain, last: float, pages: Sequence[Page]) -> Iterator[ProvenDecision]:
        for page in pages:
            for proven in self._shown(page.read(self._store)) if page.last > chain.slot else ():
                decision = proven.decision
                try:
                    is_proven = decision.slot <= last and decision.has_details and not chain.follow(proven)
                except UNREADABLE:  # an invented decision may not even have a digest
                    break
                if is_proven:
                    yield proven

    def _founding(self) -> Genesis:
        """Return the beginning with the first participants. A machine that came later finds it in the store."""
        own = self.genesis
        stored = () if own.is_known else StoredRuns(self._store).named(own.run_id)
        same = [one.genesis for one in stored if RunIdentity.of(one.genesis) == RunIdentity.of(own)]
        return begun_genesis(self._store, same) if same else own

    def close(self) -> None:
        """Close the ledger."""
        self._file.close()


class SharedTallies:
    """Exchanges the serving records of a folder with the other members. Errors are those of `MissedDecisions`."""

    def __init__(self, folder: Path, store: Store, run: RunIdentity) -> None:
        self._folder = folder
        self._store = store
        self._run = run
        self._prefix = f"serving-{run.config_hash}-"
        self._read: set[str] = set()
        self._doubted: set[str] = set()
        """Files with a record that was not valid. Its signer may be in a decision that has yet to arrive."""
        self._stored = TallyBook()

    def fetch(self, *, again: bool, listed: Sequence[str] | None = None) -> None:
        """Add the valid records of new files, and `again` those of the doubted files. `listed` is as for decisions."""
        skipped = self._read - self._doubted if again else self._read
        listed = mailbox.listed(self._store, RECORDS, self._prefix) if listed is None else listed
        if not (paths := [one for one in listed if one.startswith(f"{RECORDS}/{self._prefix}") and one not in skipped]):
            return
        ledger = Ledger(self._folder)
        members = members_of(ledger.genesis, ledger, follow(ledger.genesis, ledger))
        for path in paths:
            self._doubted.discard(path)
            for tally in self._tallies(mailbox.read(self._store, path)):
                if why_invalid(tally, self._run, members):
                    self._doubted.add(path)
                else:
                    self._stored.add(tally)
        serving_file.add_tallies(self._folder, self._stored.since(), self._run, OF_OTHERS)
        self._read.update(paths)

    def publish(self) -> bool:
        """Put the records that the store lacks there, and return whether there were any."""
        path = self._folder / serving_file.NAME
        stored = {(one.signer, one.page): one.number for one in self._stored.since()}
        own = self._tallies(path.read_bytes()) if path.exists() else []
        news = [one for one in own if one.number > stored.get((one.signer, one.page), 0)]
        for first in range(0, len(news), FILE_TALLIES):
            text = serving_file.serving_text(self._run, news[first : first + FILE_TALLIES])
            mailbox.post(self._store, RECORDS, [(self._prefix, text.encode())])
        return bool(news)

    def _tallies(self, data: bytes) -> list[Tally]:
        with contextlib.suppress(LedgerError):  # any member can write to the store
            if (records := serving_file.parse_serving(data, self._folder)).run == self._run:
                return list(records.tallies.values())
        return []


class MissedRecords:
    """Does both for a driver whose ledger has begun. No failure of the store or of the disk stops the run.

    Args:
        config: of a hosted run. While it serves, the records of its training are completed, too.
        take: is told the slots that were added to the ledger of this run.
        clock: in seconds.
    """

    def __init__(
        self, config: RunConfig, take: Callable[[Sequence[int]], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._url = config.checkpoint.url or config.checkpoint.resume
        self._take = take
        self._clock = clock
        self._own = report_folder(config)
        trained = replace(config.telemetry, folder_suffix=config.telemetry.folder_suffix.partition("-serve")[0])
        self._training = report_folder(replace(config, serve=replace(config.serve, only=False), telemetry=trained))
        self._open: dict[Path, tuple[MissedDecisions, SharedTallies]] = {}
        self._look_s = LOOK_S if config.checkpoint.keepers else BUCKET_LOOK_S
        self._look_at = self._publish_at = -math.inf
        self._problems: dict[Path, str] = {}

    def look(self, *, is_last: bool = False) -> None:
        """Look into the store, unless that was done a moment ago."""
        if not self._url or (self._clock() < self._look_at and not is_last):
            return
        for folder in filter(Path.exists, dict.fromkeys((self._own, self._training))):
            try:
                self._complete(folder, is_last)
            except (OSError, StoreError, LedgerError) as error:
                if self._problems.get(folder) != str(error):
                    log.warning("The records in %s cannot be completed from the store now: %s", folder, error)
                self._problems[folder] = str(error)
        self._look_at = self._clock() + self._look_s

    def _complete(self, folder: Path, is_last: bool) -> None:
        if is_first := folder not in self._open:
            store = Store.open(self._url, RetryPolicy(max_attempts=1))
            decisions = MissedDecisions(folder, store)
            self._open[folder] = decisions, SharedTallies(folder, store, RunIdentity.of(decisions.genesis))
        decisions, tallies = self._open[folder]
        added = decisions.fetch(newest=is_first or is_last or folder != self._own)
        if added and folder == self._own:
            self._take(added)
        tallies.fetch(again=bool(added) or is_last)
        if (is_last or self._clock() >= self._publish_at) and tallies.publish():
            self._publish_at = self._clock() + TALLIES_S

    def close(self) -> None:
        """Look once more, and close the files."""
        self.look(is_last=True)
        while self._open:
            self._open.popitem()[1][0].close()
