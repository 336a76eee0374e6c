"""Says whether a run and its report are what the run's participants have signed."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from rich.console import Console

from orchestrator.audit.verification.contributions import Contribution
from orchestrator.audit.verification.cuts import ProvenTraining
from orchestrator.audit.verification.progress import reading_progress
from orchestrator.audit.verification.report_check import differences
from orchestrator.audit.verification.served_tokens import Served, members_of, served_tokens
from orchestrator.audit.verification.tables import MAX_SHOWN, served_table, usage_table, work_table
from orchestrator.environment.output.plain_names import visible
from orchestrator.environment.output.ranges import Ranges
from orchestrator.ledger.parts import LedgerParts
from orchestrator.ledger.proofs.convictions import unproven
from orchestrator.ledger.proofs.proven_run import ProvenRun, follow
from orchestrator.telemetry.records.genesis import Genesis, LedgerError, fingerprint
from orchestrator.telemetry.report_folders import REBUILT, folder_of_run


def verify_run(target: str, owner: str, *, as_json: bool, console: Console) -> int:
    """Check a run; return 0 if all of it is proven and its report says nothing else, and otherwise 1.

    Args:
        target: folder of the report, its report.json, or a run id.
        owner: file with the certificate of the owner that is expected; empty for any.
        as_json: print JSON instead of text.
        console: for the text.

    Raises LedgerError if nothing can be checked.
    """
    folder = _folder(target)
    has_report = (folder / "report.json").exists() or folder.parent.name != REBUILT
    report = _read_report(folder / "report.json") if has_report else None
    ledger = LedgerParts(folder)
    genesis = ledger.genesis
    genesis.check(_read(Path(owner)) if owner else "")
    with reading_progress() as shown:
        decisions = shown(ledger)
        newest = follow(genesis, decisions)
        training = ProvenTraining(folder, genesis, decisions, newest, shown)
        run = training.run
        try:
            wrong = [run.problem] if run.problem else []
            if report is not None:
                wrong += differences(report, genesis, run, training.records(report))
                wrong += () if run.has_gap else unproven(report, run.convictions)
            shares = training.contributions()
            members = members_of(genesis, ledger, newest)
            served = served_tokens([folder], genesis, members)
            wrong += served.problems
        except LedgerError:
            raise
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise LedgerError(f"{folder / 'report.json'} is not the report of a run: {error!r}") from None
    if as_json:
        proven_owner = fingerprint(genesis.authority) if genesis.is_known else None
        values: dict[str, Any] = {"run_id": genesis.run_id, "owner": proven_owner, "decisions": run.decisions}
        values |= {"from_beginning": genesis.is_known, "trusted_decisions": run.trusted}
        values |= {"steps": training.steps, "finished": run.finished, "problems": wrong}
        values |= {"behind": training.behind.ranges(), "people": members.people}
        values |= {"convicted": [asdict(one) for one in run.convictions]}
        values |= {"served": served.to_json()} if served.records else {}
        sys.stdout.write(json.dumps(values | {"contributions": [_as_json(one) for one in shares]}, indent=1) + "\n")
    else:
        _print(genesis, training, wrong, shares, served, members.people, console)
    return 1 if wrong else 0


def _folder(target: str) -> Path:
    path = Path(target)
    if path.name == "report.json":
        return path.parent
    return path if path.is_dir() else folder_of_run(target)


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except (OSError, UnicodeDecodeError) as error:
        raise LedgerError(f"{path} cannot be read: {error}") from None


def _read_report(path: Path) -> dict[str, Any]:
    try:
        report = json.loads(_read(path))
    except (ValueError, RecursionError) as error:
        raise LedgerError(str(error) if isinstance(error, LedgerError) else f"{path} is no report: {error}") from None
    if not isinstance(report, dict):
        raise LedgerError(f"{path} is no report.")
    return report


def _as_json(one: Contribution) -> dict[str, Any]:
    return asdict(one) | {"stages": sorted(one.stages)}


def _coverage(run: ProvenRun) -> str:
    """Say what the ledger of a site that has joined later proves."""
    steps = Ranges()
    for record in (decision.record for decision in run.commits.values()):
        for step in range(record.step, record.commit) if record is not None and record.tokens else ():
            steps.add(step + 1)  # as the progress counts them
    text = f"This site has joined later. Steps that it has seen, and that are checked: {_steps(steps) or 'none'}."
    if run.trusted:
        slots = _some([str(slot) for slot in run.trusted])
        text += f" The check trusts what it was shown first (decision{'s' * (len(run.trusted) > 1)} {slots})."
    if run.abridged:
        text += " In a large run a guest is not told who has counted what, so that is not checked in all of them."
    return f"{text} Only the report of a site that has begun the run proves the rest, and who owns the run."


def _steps(steps: Ranges) -> str:
    return _some([f"{first}" if first == last else f"{first} to {last}" for first, last in steps.ranges()])


def _some(parts: Sequence[str]) -> str:
    more = f" and {len(parts) - MAX_SHOWN} more" if len(parts) > MAX_SHOWN else ""
    return ", ".join(parts[:MAX_SHOWN]) + more


def _print(
    genesis: Genesis,
    training: ProvenTraining,
    wrong: Sequence[str],
    shares: Sequence[Contribution],
    served: Served,
    people: Mapping[str, str],
    console: Console,
) -> None:
    def say(text: str) -> None:
        console.print(visible(text))

    run = training.run
    behind = training.behind
    end = "and its end" if run.finished else "but not its end"
    say(f"Run {genesis.run_id}: {run.decisions} decisions are signed, with {training.steps} steps {end}.")
    if training.cuts > 1:
        say(f"The labs have changed their cut {training.cuts - 1} {'time' if training.cuts == 2 else 'times'}.")
    say(f"The run's owner is {fingerprint(genesis.authority)}." if genesis.is_known else _coverage(run))
    if shares:
        console.print(work_table(shares, people))
    for conviction in run.convictions:
        who = f"{conviction.name} ({conviction.peer_id[:16]})"
        say(f"{who} was convicted in step {conviction.step}: {conviction.grounds}. Its earlier work may be wrong, too.")
        if conviction.forfeits_from is None:
            say(f"The owner has pardoned {who}.")
    if served.records:
        say(f"{served.records} serving records are signed. {served.unconfirmed:,} tokens lack a second signature.")
        for shown in filter(None, (served_table(served, people), usage_table(served.keys))):
            console.print(shown)
    if run.has_gap:
        say(f"Missing: {run.problem}, so the report cannot be checked. Verify that of a site that was present.")
        say("A member of a hosted run gets the missing decisions by itself, once it is connected to one that has them.")
    for text in wrong[run.has_gap : MAX_SHOWN]:
        say(f"Wrong: {text}")
    if len(wrong) > MAX_SHOWN:
        say(f"There are {len(wrong) - MAX_SHOWN} more differences.")
    if not wrong and behind.ranges():
        say(f"The report is behind the decisions in these steps: {_steps(behind)}. The table counts the decisions.")
        say("In all else the report says the same as they do. Its events and times are not signed.")
    elif not wrong:
        say("The report says the same as the decisions. Its events and times are not signed.")
