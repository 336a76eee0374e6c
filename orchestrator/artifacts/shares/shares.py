"""Finds the runs of a model, checks their records, and divides. It moves no money."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Literal

from rich.console import Console

from checkpoint.format.names import CheckpointId
from orchestrator.artifacts.export.places import REPORT, find_checkpoint
from orchestrator.artifacts.shares.division import VersionData, data_of, shares_of, stated_rule, whose_data
from orchestrator.artifacts.shares.lineage import Lineage, lineage_of, newest_resume
from orchestrator.artifacts.shares.payees import Payees, read_payees
from orchestrator.artifacts.shares.period import Counted, read_counted, save_statement
from orchestrator.artifacts.shares.statement import Statement, disputes_of
from orchestrator.artifacts.shares.stored_runs import StoredRun, StoredRuns
from orchestrator.artifacts.verification.progress import reading_progress
from orchestrator.telemetry.config import TelemetryConfig
from orchestrator.telemetry.ledger.genesis import LedgerError
from orchestrator.telemetry.ledger.ledger_file import NAME
from orchestrator.telemetry.ledger.shares_config import SharesConfig
from orchestrator.telemetry.report_folders import folder_of_run

NOTABLE = 0.01
"""A smaller part of the work that lacks a neighbour's signature is usual after faults, and is not mentioned."""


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
    table = read_payees(payees) if payees else Payees()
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
