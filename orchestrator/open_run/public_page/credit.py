"""Each account's credit and rank, for a door to tell its contributors."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from pydantic import TypeAdapter

from actors.steps.consensus.decision import Decision
from actors.transport.security.identity import authority_id
from orchestrator.ledger.ledger_file import Ledger
from orchestrator.ledger.ledger_tail import LedgerTail, ledgers_in
from orchestrator.open_run.public_page.folder import SUMMARY, PageFolder
from orchestrator.open_run.public_page.segments import start_id
from orchestrator.open_run.public_page.standings import FOUNDERS, UNITS, Account, Standings, earnings, start_of
from orchestrator.open_run.public_page.summary import Row, Summary, rows_of

log = logging.getLogger("tessera.page")
INTERVAL_S = 15.0
LEDGER_INTERVAL_S = 1.0
"""The time between two readings of the page, and between two looks for decisions that it does not have yet."""
MAX_UNPUBLISHED = 256
"""The newest decisions that count on top of the page. With more, the page is stuck, which its owner is told."""
SEGMENT_SLOTS = 256
"""After a rollback or a conviction, decisions are read again in pieces of this many."""


@dataclass(frozen=True)
class Leaderboard:
    """The contributors' rows by account, and the number of all who have credit."""

    rows: dict[str, Row] = field(default_factory=dict)
    ranked: int = 0

    @classmethod
    def of(cls, rows: list[Row], omitted: int = 0) -> Leaderboard:
        """Return it without the founders."""
        ranked = {row.account: row for row in rows if row.rank}
        return cls(ranked, len(ranked) + omitted)


class CreditWatch:
    """Follows the leaderboard of the run's page. Without one, it counts this site's ledgers by the same rule.

    Args:
        run_id: of the run.
        owner: the public key of its owner.
        page: the folder or URL to which the owner's site writes; empty without one.
        report: the folder with this site's ledgers.
    """

    def __init__(self, run_id: str, owner: str, page: str, report: Path) -> None:
        self._run = (run_id, owner)
        self._page = page
        self._report = report
        self._count: _LedgerCount | None = None
        self._summary: Summary | None = None
        self._unpublished = _UnpublishedCredit(report)
        self._lock = threading.Lock()
        self.leaderboard = Leaderboard()
        """The newest one that could be read."""

    @contextlib.contextmanager
    def following(self) -> Iterator[None]:
        """Refresh in a thread while the block lasts."""
        ended = threading.Event()

        def follow() -> None:
            due_at = time.monotonic() + INTERVAL_S
            while not ended.wait(LEDGER_INTERVAL_S):
                if time.monotonic() >= due_at:
                    self.refresh()
                    due_at = time.monotonic() + INTERVAL_S
                else:
                    self.count_newest()

        threading.Thread(target=follow, name="tessera-credit", daemon=True).start()
        try:
            yield
        finally:
            ended.set()

    def refresh(self) -> None:
        """Read what is new. After a failure, the leaderboard stays as it was."""
        try:
            data = PageFolder(self._page).read(SUMMARY) if self._page else None
            summary = None if data is None else TypeAdapter(Summary).validate_json(data)
        except OSError, ValueError:
            log.debug("The contributors' credit cannot be read", exc_info=True)
            return
        self._summary = summary if summary is not None and (summary.run_id, summary.owner) == self._run else None
        self._count_ledger()

    def count_newest(self) -> None:
        """Count the new decisions of this site's ledger. Any thread may call it, and it asks no store."""
        if self._summary is not None or self._count is not None:  # else it would have to read months of them
            self._count_ledger()

    def _count_ledger(self) -> None:
        with self._lock:
            try:
                if (summary := self._summary) is not None:
                    self.leaderboard = Leaderboard.of(self._unpublished.added_to(summary), summary.omitted_rows)
                    return
                self._count = self._count or _LedgerCount(self._report, self._run)
                self.leaderboard = Leaderboard.of(self._count.rows())
            except OSError, ValueError:
                log.debug("The contributors' credit cannot be counted", exc_info=True)
                self._count = None


class _UnpublishedCredit:
    """What the decisions after a page's last one have earned. Who leaves then hears of her last steps, too."""

    def __init__(self, report: Path) -> None:
        self._tail = LedgerTail(ledgers_in(report)[-1])
        self._start = ""
        self._slot = 0
        self._earned: deque[tuple[int, int, list[tuple[str, Account]]]] = deque(maxlen=MAX_UNPUBLISHED)
        """The slot of each decision, the commit to which it leads, and its `earnings`."""

    def added_to(self, summary: Summary) -> list[Row]:
        """Return the contributors' rows of a page, with that credit. Raises OSError, ValueError."""
        rows = {row.account: row for row in summary.leaderboard if row.rank}
        if not summary.records or not self._follow(summary.records[-1].start, summary.records[-1].last_slot):
            return list(rows.values())
        tokens: Counter[str] = Counter()
        units: Counter[str] = Counter()
        for key, earned in (pair for _, _, pairs in self._earned for pair in pairs):
            if key != FOUNDERS and (key in rows or not summary.omitted_rows):  # an omitted row has unknown credit
                rows.setdefault(key, Row(len(rows) + 1, key, earned.name, 0, 0.0, 0))
                tokens[key] += earned.tokens
                units[key] += earned.credit
        for key in tokens:
            row = rows[key]
            rows[key] = replace(row, credit=row.credit + round(units[key] / UNITS), tokens=row.tokens + tokens[key])
        if summary.omitted_rows or not tokens:
            return list(rows.values())
        ranked = sorted(rows.values(), key=lambda row: (-row.credit, row.account))
        return [replace(row, rank=rank) for rank, row in enumerate(ranked, 1)]

    def _follow(self, start: str, published: int) -> bool:
        """Keep the decisions after a slot of a start. Return whether this site's ledger is that of the start."""
        self._tail.look()
        genesis = self._tail.genesis
        if genesis is None or start_id(genesis) != start:
            return False
        if start != self._start:
            self._start = start
            self._slot = 0
            self._earned.clear()
        for proven in self._tail.after(max(self._slot, published), is_complete=False):
            decision = proven.decision
            while self._earned and self._earned[-1][1] > decision.step:  # a rollback has given them up
                self._earned.pop()
            self._earned.append((decision.slot, decision.step, list(earnings(start_of(genesis), decision))))
            self._slot = decision.slot
        while self._earned and self._earned[0][0] <= published:
            self._earned.popleft()
        return True


class _LedgerCount:
    """The standings of the ledgers in a report folder. After an error, it must not be used any more."""

    def __init__(self, report: Path, run: tuple[str, str]) -> None:
        self._run = run
        self._standings = Standings()
        self._paths: dict[str, Path] = {}
        """The id of each start -> its ledger."""
        *earlier, self._newest = ledgers_in(report)
        for path in earlier:
            self._follow(path, LedgerTail(path), is_complete=True)
        self._tail = LedgerTail(self._newest)

    def rows(self) -> list[Row]:
        """Count the new decisions, and return the leaderboard."""
        self._follow(self._newest, self._tail, is_complete=False)
        return rows_of(self._standings)

    def _follow(self, path: Path, tail: LedgerTail, *, is_complete: bool) -> None:
        tail.look()
        genesis = tail.genesis
        if genesis is None or (genesis.run_id, authority_id(genesis.authority.encode())) != self._run:
            return
        standings = self._standings
        start = start_id(genesis)
        if start not in self._paths:
            if path in self._paths.values():
                raise ValueError("a new start has renamed the ledger of the last one")
            self._paths[start] = path
            standings.begin(genesis, self._read)
        newest = standings.starts[-1]
        if newest.id != start:
            return
        for proven in tail.after(newest.last_slot, is_complete=is_complete):
            is_full = not newest.segments or proven.decision.slot >= newest.segments[-1].first_slot + SEGMENT_SLOTS
            standings.add(proven.decision, len(newest.segments) - (not is_full), self._read)

    def _read(self, start: str, number: int) -> Iterator[Decision]:
        segment = next(known for known in self._standings.starts if known.id == start).segments[number]
        path = self._paths[start]
        ledger = Ledger(path.parent, path.name)
        return (
            proven.decision for proven in ledger.select(lambda slot: segment.first_slot <= slot <= segment.last_slot)
        )
