"""Finds the runs of a model, checks their records, and divides. It moves no money."""

from __future__ import annotations

import csv
import io
import json
import re
import sys
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Literal

from rich.console import Console

from checkpoint.format.names import CheckpointId
from orchestrator.artifacts.export.places import REPORT, find_checkpoint
from orchestrator.audit.shares.division import VersionData, data_of, shares_of, stated_rule, whose_data
from orchestrator.audit.shares.lineage import Lineage, lineage_of, newest_resume
from orchestrator.audit.shares.period import Counted, read_counted, save_statement
from orchestrator.audit.shares.statement import Statement, disputes_of
from orchestrator.audit.shares.stored_runs import StoredRun, StoredRuns
from orchestrator.audit.verification.progress import reading_progress
from orchestrator.config.shares import SharesConfig
from orchestrator.data.formats.encodings import as_utf8
from orchestrator.ledger.ledger_file import NAME
from orchestrator.telemetry.config import TelemetryConfig
from orchestrator.telemetry.records.genesis import LedgerError
from orchestrator.telemetry.report_folders import folder_of_run

NOTABLE = 0.01
"""A smaller part of the work that lacks a neighbour's signature is usual after faults, and is not mentioned."""

MAX_BYTES = 4 << 20
COLUMNS = ("participant", "payee")
_KEY = re.compile(r"[0-9a-f]{16,64}")


def show_shares(
    places: Sequence[str],
    console: Console,
    *,
    amount: Decimal | None = None,
    payees: str = "",
    form: Literal["text", "csv", "json"] = "text",
    later: bool = True,
    since: str = "",
    save: str = "",
    data: Sequence[VersionData] = (),
) -> int:
    """Print the shares; return 1 if a record is false, else 0. Raises ValueError if nothing can be divided.

    Args:
        places: a run of the model, or its checkpoints; then further folders with runs.
        console: for the text.
        amount: to divide.
        payees: file that says who gets the shares of which participants.
        form: of the output.
        later: also count runs that have trained on from that run.
        since: file with an earlier statement, whose served tokens do not count again.
        save: new file for this statement, as JSON.
        data: whose data the versions of a club have learned.
    """
    table = _read_payees(payees) if payees else Payees()
    runs = StoredRuns()
    try:
        run, checkpoint = _find(runs, places)
        if later and checkpoint is None and run.trains:
            run = newest_resume(runs, run)
        with reading_progress() as shown:
            lineage = lineage_of(runs, run, checkpoint, shown)
        stated = [(one.stored, rule) for one in lineage.runs if (rule := stated_rule(one)) is not None]
        deciding, rule = max(stated, key=lambda pair: pair[0].order, default=(run, SharesConfig()))
        before = read_counted(since, lineage.runs) if since else Counted()
        counted = before.advanced(lineage.runs)
        notes = list(_notes(lineage))
        lineage.missing += [
            f"{since} has counted more tokens of run {name} than its records here have."
            for name in before.lacking(lineage.runs)
        ]
        lineage.runs = [before.rest_of(one) for one in lineage.runs]
        shares = shares_of(lineage.runs, rule, table.of, data)
    except (KeyError, TypeError, AttributeError) as error:
        raise LedgerError(f"The settings in a ledger near {places[0]} are not those of a run: {error!r}") from None
    if not shares and not lineage.problems:
        why = " ".join([*lineage.missing, *[f"Only tokens since {since} count."] * bool(since)])
        raise LedgerError(
            f"Run {run.genesis.run_id} has no proven work with a weight, so nothing can be divided. {why}"
        )
    if since:
        notes.insert(0, f"Served tokens count since the statement {since}. Training counts in every period.")
    notes += table.doubts()
    learned = filter(None, (data_of(one, data) for one in lineage.runs))
    notes += [whose_data(one.number, one.people) for one in learned if one.people]
    if others := [one.genesis.run_id for one, other in stated if other != rule]:
        notes.append(f"The rule is that of run {deciding.genesis.run_id}. Another was signed in {', '.join(others)}.")
    if rule != SharesConfig() and (newer := [one.stored for one in lineage.runs if one.stored.order > deciding.order]):
        names = ", ".join(one.genesis.run_id for one in newer)
        notes.append(f"The rule of run {deciding.genesis.run_id} holds on: only defaults were signed in {names}.")
    disputes = [dispute for one in lineage.runs for dispute in disputes_of(one)]
    statement = Statement(lineage, rule, shares, amount, notes, disputes, counted)
    if save:
        save_statement(save, statement.to_json())
    if form == "json":
        sys.stdout.write(json.dumps(statement.to_json(), indent=1) + "\n")
    elif form == "csv":
        sys.stdout.write(statement.to_csv())
        sys.stderr.writelines(f"{line}\n" for line in statement.remarks())
    else:
        statement.show(console)
    return 1 if lineage.problems else 0


def _find(runs: StoredRuns, places: Sequence[str]) -> tuple[StoredRun, CheckpointId | None]:
    """Add all runs near these places; return the one that the first names, and the checkpoint if it names one."""
    first, *more = map(_folder, places)
    is_run = (first / NAME).exists() or (first / REPORT).exists()
    run = runs.add(first) if is_run else None
    for place, folder in zip(places[1:], more, strict=True):
        if (folder / NAME).exists():
            runs.add(folder)
        if not runs.search([folder]) and not (folder / REPORT).exists():
            raise LedgerError(f"{place} is no folder of a run, and has none.")
    if run is not None:
        runs.search([first.resolve().parent])
        return run, None
    try:
        found = find_checkpoint(places[0], best=False)  # the later steps were needed to know the best one
    except ValueError:
        raise LedgerError(
            f"{places[0]} is neither a run nor its checkpoints. Name the folder of a report, such as outputs/RUN."
        ) from None
    runs.search([Path(TelemetryConfig().output), *Path(found.url).absolute().parents[:2]])
    if (run := runs.writer(found.manifest.id, found.manifest.run, manifest=found.manifest)) is None:
        raise LedgerError(f"Run {found.manifest.run} has written this checkpoint. Name the folder of its report, too.")
    return run, found.manifest.id


def _folder(place: str) -> Path:
    path = Path(place).expanduser()
    return path.parent if path.is_file() else path if path.is_dir() else folder_of_run(place)


def _notes(lineage: Lineage) -> Iterator[str]:
    for stored in lineage.left_out:
        yield f"Run {stored.title} is left out: it has resumed from this model, and its steps are not in it."
    for run in lineage.runs:
        where = f"In run {run.stored.genesis.run_id},"
        for peer in sorted(run.members.barred):
            name = run.members.names.get(peer, peer[:16])
            if (step := run.members.forfeits.get(peer)) is None:
                yield f"{where} {name} was removed for a lie: it earns nothing."
            else:
                yield f"{where} {name} was removed for false work: it earns nothing from step {step + 1} on."
        doubtful = [one.name for one in run.trained if one.work - one.confirmed > NOTABLE * one.work]
        if doubtful and len(run.trained) > 1:
            names = ", ".join(doubtful[:10]) + (" and others" if len(doubtful) > 10 else "")
            yield f"{where} some training by {names} is signed by the voters, but by no neighbour. It counts."
        if run.served.unconfirmed > NOTABLE * sum(run.served.tokens.values()):
            yield f"{where} {run.served.unconfirmed:,} served tokens lack a second signature. They do not count."


# Reads the table that says who gets the shares of which participants. Each run gives a person another key.


@dataclass
class Payees:
    """Rules of the form: a name, `run/name`, a pattern of those with `*`, or the beginning of a key -> a payee."""

    path: str = ""
    rules: list[tuple[int, str, str]] = field(default_factory=list)
    """Line, participant and payee."""
    _matched: dict[int, set[str]] = field(default_factory=dict)
    """Line -> peer ids."""

    def of(self, run_id: str, name: str, peer_id: str) -> str:
        """Return the payee of a participant; empty without one. Raises ValueError if it has two."""
        found = [rule for rule in self.rules if _matches(rule[1].lower(), run_id.lower(), name.lower(), peer_id)]
        for line, _, _ in found:
            self._matched.setdefault(line, set()).add(peer_id)
        if other := next((rule for rule in found if rule[2] != found[0][2]), None):
            raise ValueError(f"{self.path}: lines {found[0][0]} and {other[0]} give {name} two payees. Keep one.")
        return found[0][2] if found else ""

    def doubts(self) -> Iterator[str]:
        """Yield a sentence for each line that has matched nobody, or by one name the keys of several runs."""
        for line, who, _ in self.rules:
            where = f"Line {line} of {self.path} names {who!r}"
            keys = len(self._matched.get(line, ()))
            if not keys:
                yield f"{where}, which is no contributor."
            elif keys > 1 and not set(who) & set("*?[/"):
                yield f"{where}, which {keys} keys are called. If they are not of one person, write RUN/{who}."


def _matches(pattern: str, run_id: str, name: str, peer_id: str) -> bool:
    if _KEY.fullmatch(pattern) and peer_id.startswith(pattern):
        return True
    text = f"{run_id}/{name}" if "/" in pattern else name  # or `lab_*` would be everybody of the run `lab_2`
    return text == pattern or fnmatchcase(text, pattern)


def _read_payees(path: str) -> Payees:
    """Read a CSV file with the columns `participant` and `payee`. Raises ValueError."""
    try:
        with Path(path).expanduser().open("rb") as file:
            content = as_utf8(file, path).read(MAX_BYTES + 1)
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror or error}.") from None
    if len(content) > MAX_BYTES:
        raise ValueError(f"{path} is larger than {MAX_BYTES >> 20} MiB, so it is no table of payees.")
    try:
        text = content.decode()
    except UnicodeDecodeError:
        raise ValueError(f"{path} is not UTF-8, so names could be misread. Save it as CSV UTF-8.") from None
    for delimiter in ",;\t|":
        if (rules := _rules(text, delimiter, path)) is not None:
            return Payees(path, rules)
    raise ValueError(f"{path} needs a line with the columns {' and '.join(COLUMNS)}, as in `{','.join(COLUMNS)}`.")


def _rules(text: str, delimiter: str, path: str) -> list[tuple[int, str, str]] | None:
    """Return the rows below the header; None if there is none with this delimiter."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True)
    places: list[int] = []
    rules = []
    width = 0
    try:
        for row in reader:
            cells = [" ".join(unicodedata.normalize("NFC", cell).split()) for cell in row]
            if set(COLUMNS) <= set(names := [cell.lower() for cell in cells]):
                places, width = [names.index(name) for name in COLUMNS], len(cells)
            elif places and any(cells) and not cells[0].startswith("#"):
                who, payee = (cells[place] if place < len(cells) else "" for place in places)
                if any(cells[width:]):
                    raise ValueError(f"Line {reader.line_num} of {path} has too many cells. Put the payee in quotes.")
                if not (who and payee):
                    raise ValueError(f"Line {reader.line_num} of {path} has no {COLUMNS[bool(who)]}.")
                rules.append((reader.line_num, who, payee))
    except csv.Error as error:
        raise ValueError(f"Line {reader.line_num} of {path} is not CSV: {error}.") from None
    return rules if places else None
