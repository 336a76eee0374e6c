"""`tessera verify` for a public page: counts its leaderboard again from the signed records beside it."""

from __future__ import annotations

import json
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from html.parser import HTMLParser
from pathlib import Path

from pydantic import TypeAdapter
from rich.console import Console

from actors.transport.security.identity import authority_id
from orchestrator.audit.shares.division import percent_text
from orchestrator.audit.shares.lineage import ranges_text
from orchestrator.audit.verification.tables import MAX_SHOWN
from orchestrator.environment.output.plain_names import visible
from orchestrator.ledger.proofs.convictions import Convictions
from orchestrator.ledger.proofs.proven_run import DecisionChain, proofs_of
from orchestrator.open_run.public_page.folder import INDEX, SUMMARY, UPDATED, PageFolder
from orchestrator.open_run.public_page.html import MAX_ROWS, row_cells
from orchestrator.open_run.public_page.public_genesis import read_genesis
from orchestrator.open_run.public_page.segments import SegmentReader, genesis_name, segment_name, start_id
from orchestrator.open_run.public_page.standings import Standings
from orchestrator.open_run.public_page.summary import Records, Row, Summary, rows_of
from orchestrator.telemetry.records.genesis import Genesis, LedgerError

ATTEMPTS = 4
RETRY_S = 1.0
"""The run replaces its two files one after the other, so a reader may get two versions."""
IsOwner = Callable[[str, str], bool | None]
"""Given a run's id and its owner's key, returns whether that is the expected one; None if none is expected."""


@dataclass(frozen=True)
class CheckedRow:
    """An account as the records have it, or as the page does if they lack it."""

    row: Row
    differences: list[str]


@dataclass
class PageCheck:
    """What a check has found."""

    summary: Summary
    owner_checked: bool = False
    decisions: int = 0
    step: int = 0
    missing_steps: list[tuple[int, int]] = field(default_factory=list)
    rows: list[CheckedRow] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    """Sentences about the records or their owner. With any, no row is verified."""

    def is_verified(self, row: CheckedRow) -> bool:
        """Whether the records prove a row."""
        return not (self.problems or row.differences)


def check_page(url: str, is_owner: IsOwner) -> PageCheck:
    """Check all rows of a page. Raises ValueError if there is nothing to check."""
    folder = PageFolder.for_reader(url)
    summary, shown = _read_page(folder, url)
    found = PageCheck(summary)
    expected = is_owner(summary.run_id, summary.owner)
    found.owner_checked = bool(expected)
    if expected is False:
        found.problems.append(f"This is a page of another run or owner ({summary.owner[:32]}) than that of your line.")
    with tempfile.TemporaryDirectory() as cache:
        count = _Count(folder, summary, Path(cache))
        try:
            for records in summary.records:
                count.add(records)
        except LedgerError as error:
            found.problems.append(str(error))
    found.decisions = count.decisions
    found.step = count.standings.commit
    found.missing_steps = count.standings.missing_steps()
    if not found.problems and (summary.step, summary.tokens) != (found.step, count.standings.tokens):
        found.problems.append(
            f"The page claims {summary.step:,} steps and {summary.tokens:,} tokens, and its records have "
            f"{found.step:,} and {count.standings.tokens:,}."
        )
    proven = rows_of(count.standings)
    claimed = len(summary.leaderboard) + summary.omitted_rows
    if not found.problems and summary.omitted_rows and claimed != len(proven):
        found.problems.append(f"The page claims {claimed:,} rows, and its records have {len(proven):,}.")
    found.rows = list(_compared(proven, summary, shown))
    return found


class _Count:
    """Checks and counts records in one pass. What it reads again comes from a copy, which a server cannot change."""

    def __init__(self, folder: PageFolder, summary: Summary, cache: Path) -> None:
        self._folder = folder
        self._summary = summary
        self._cache = cache
        self._reader = SegmentReader(self._load)
        self.standings = Standings()
        self.decisions = 0

    def add(self, records: Records) -> None:
        """Take the next start. Raises LedgerError."""
        genesis = self._genesis(records.start)
        proofs = proofs_of(genesis)
        chain = DecisionChain(proofs, genesis.view)
        convictions = Convictions(proofs)
        for number in range(records.segments):
            name = segment_name(records.start, number)
            data = self._file(name)
            (self._cache / f"{records.start}-{number}").write_bytes(data)
            for proven in self._reader.read(records.start, number):
                if chain.slot >= records.last_slot:
                    break
                is_first = chain.slot == 0
                if problem := chain.follow(proven) or convictions.follow(proven.decision):
                    raise LedgerError(f"In {name}, {problem}.")
                if is_first:  # only now do signatures prove the settings
                    self.standings.begin(genesis, self._reader.decisions)
                self.standings.add(proven.decision, number, self._reader.decisions)
                self.decisions += 1
            if not self.standings.starts or len(self.standings.starts[-1].segments) != number + 1:
                raise LedgerError(f"{name} has no decisions that the page counts.")
        if chain.slot != records.last_slot:
            raise LedgerError(f"The records of start {records.start} end before decision {records.last_slot}.")

    def _genesis(self, start: str) -> Genesis:
        name = genesis_name(start)
        genesis = read_genesis(self._file(name), name)
        if (genesis.run_id, authority_id(genesis.authority.encode())) != (self._summary.run_id, self._summary.owner):
            raise LedgerError(f"{name} is of another run or owner than the page.")
        if start_id(genesis) != start or any(one.id == start for one in self.standings.starts):
            raise LedgerError(f"{name} was changed, or is counted twice.")
        return genesis

    def _file(self, name: str) -> bytes:
        if (data := self._folder.read(name)) is None:
            raise LedgerError(f"The page lacks its file {name}.")
        return data

    def _load(self, start: str, number: int) -> bytes:
        return (self._cache / f"{start}-{number}").read_bytes()


class _ShownPage(HTMLParser):
    """Finds the leaderboard's cells as a browser shows them."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.updated = ""
        self.rows: list[tuple[str, dict[str, str]]] = []
        """Each account, with the texts of its cells."""
        self._cell = ""
        self._is_past_head = False
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = {name: value or "" for name, value in attrs}
        if values.get("name") == UPDATED:
            self.updated = values.get("content", "")
        self._is_past_head |= tag == "tbody"
        if "data-account" in values or (tag == "tr" and self._is_past_head):
            self.rows.append((values.get("data-account", f"row {len(self.rows) + 1}"), {}))
        self._cell = values.get("data-cell", self._cell)

    def handle_endtag(self, tag: str) -> None:
        self._cell = "" if tag in ("td", "bdi") else self._cell

    def handle_data(self, data: str) -> None:
        if self._cell and self.rows:
            cells = self.rows[-1][1]
            cells[self._cell] = cells.get(self._cell, "") + data


def _read_page(folder: PageFolder, url: str) -> tuple[Summary, _ShownPage]:
    for attempt in range(ATTEMPTS):
        time.sleep(RETRY_S * attempt)
        data = folder.read(SUMMARY)
        page = folder.read(INDEX)
        if data is None or page is None:
            raise LedgerError(f"No public page of a run can be read at {url}: it has no {INDEX if data else SUMMARY}.")
        try:
            summary = TypeAdapter(Summary).validate_json(data)
        except ValueError:
            raise LedgerError(f"The {SUMMARY} at {url} is damaged, or of a newer release of Tessera.") from None
        shown = _ShownPage(page.decode(errors="replace"))
        if shown.updated == str(summary.updated):
            return summary, shown
    raise LedgerError(f"{INDEX} and {SUMMARY} at {url} are of different times. Try again in a minute.")


def _compared(proven: Sequence[Row], summary: Summary, shown: _ShownPage) -> Iterator[CheckedRow]:
    listed = summary.leaderboard
    true = {row.account: row for row in proven}
    in_json = {row.account: row for row in listed}
    in_html = dict(shown.rows)
    repeats = Counter(row.account for row in listed) | Counter(account for account, _ in shown.rows)
    for account in dict.fromkeys([*true, *in_json, *in_html]):
        if (row := true.get(account)) is None:
            name = in_json[account].name if account in in_json else in_html[account].get("name", "")
            yield CheckedRow(Row(0, account, name, 0, 0.0, 0), ["the page has a row, and the records have no work"])
            continue
        differences = ["the page has it more than once"] * (repeats[account] > 1)
        if account in in_json or row.rank <= MAX_ROWS or not summary.omitted_rows:
            differences += _differences(SUMMARY, asdict(in_json[account]) if account in in_json else None, asdict(row))
        if account in in_html or row.rank <= MAX_ROWS:
            differences += _differences(INDEX, in_html.get(account), row_cells(row))
        yield CheckedRow(row, differences)


def _differences(file: str, said: Mapping[str, object] | None, true: Mapping[str, object]) -> list[str]:
    if said is None:
        return [f"{file} lacks it"]
    wrong = [name for name, value in true.items() if said.get(name) != value]
    return [f"its {name} is {said.get(name)} in {file}, and {true[name]} by the records" for name in wrong]


def verify_page(url: str, is_owner: IsOwner, *, account: str, name: str, as_json: bool, console: Console) -> int:
    """Check a page; return 0 if the records prove the chosen rows, and otherwise 1. Raises ValueError.

    Args:
        url: of the page, or its folder.
        is_owner: see `IsOwner`.
        account: the user's account, whose row is chosen; it may have none yet.
        name: chooses the rows with this name or account. Without both, all are chosen.
        as_json: print JSON instead of text.
        console: for the text.
    """
    found = check_page(url, is_owner)
    if name:
        listed = {row.account for row in found.summary.leaderboard if row.name.casefold() == name.casefold()}
        accounts = {
            name,
            *listed,
            *(one.row.account for one in found.rows if one.row.name.casefold() == name.casefold()),
        }
        found.rows = [one for one in found.rows if one.row.account in accounts]
        if not (found.rows or found.problems):
            raise LedgerError(f"Neither the page nor its records have work of {name!r}.")
    elif account:
        found.rows = [one for one in found.rows if one.row.account == account]
    wrong = [f"{one.row.name} ({one.row.account}): {text}." for one in found.rows for text in one.differences]
    problems = found.problems or wrong
    if as_json:
        rows = [
            asdict(one.row) | {"verified": found.is_verified(one), "differences": one.differences} for one in found.rows
        ]
        values = {
            "run_id": found.summary.run_id,
            "owner": found.summary.owner,
            "owner_checked": found.owner_checked,
            "starts": len(found.summary.records),
            "decisions": found.decisions,
            "steps": found.step,
            "missing_steps": found.missing_steps,
            "rows": rows,
            "rows_verified": sum(map(found.is_verified, found.rows)),
            "problems": problems,
        }
        sys.stdout.write(json.dumps(values, indent=1) + "\n")
    else:
        for line in _lines(found, problems, account):
            console.print(visible(line))
    return 1 if problems else 0


def _lines(found: PageCheck, problems: Sequence[str], account: str) -> Iterator[str]:
    summary = found.summary
    yield f"Run {summary.run_id}: {found.decisions:,} decisions are signed, which lead to step {found.step:,}."
    if found.owner_checked:
        yield f"Its owner is the one that you expect, {summary.owner[:32]}."
    elif not found.problems:
        yield f"Its owner is {summary.owner[:32]}. To check that, too, give the run's line with --line."
    if found.missing_steps and not found.problems:
        yield f"Nobody is credited for steps of which the page has no records: {ranges_text(found.missing_steps)}."
    for row in [one.row for one in found.rows if found.is_verified(one)][:MAX_SHOWN]:
        who = f"{row.name} ({row.account}) is number {row.rank:,}, with" if row.rank else "The founders have"
        yield f"{who} a credit of {row.credit:,} tokens, {percent_text(row.share)} of all."
    yield from (f"Wrong: {text}" for text in problems[:MAX_SHOWN])
    if len(problems) > MAX_SHOWN:
        yield f"There are {len(problems) - MAX_SHOWN:,} more differences."
    if problems:
        return
    listed = {row.account for row in summary.leaderboard}
    if any(checked.row.account not in listed for checked in found.rows):
        yield f"The page agrees with the records. Its rows end at {MAX_ROWS:,}, and the records prove the others."
    elif found.rows:
        rows = "this row" if len(found.rows) == 1 else f"all {len(found.rows):,} rows"
        yield f"The page says the same as the records in {rows}."
    else:
        yield f"Neither the page nor its records have work {f'of your account, {account}, ' if account else ''}yet."
