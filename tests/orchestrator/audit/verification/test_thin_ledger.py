"""The ledger has a roster only where it changes, and `tessera verify` still finds what was changed in any part."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from actors.steps.consensus.proof import Proof, ProvenDecision
from orchestrator.ledger.ledger_file import LedgerFile, read_ledger
from orchestrator.telemetry.records.genesis import Genesis
from tests.actors.steps.support.large import history
from tests.orchestrator.audit.verification.signed_run import SignedRun, credit, edit
from tests.orchestrator.audit.verification.test_verify import verified


@pytest.fixture
def run(tmp_path: Path) -> SignedRun:
    made = SignedRun(tmp_path)
    made.write()
    return made


def rewrite(folder: Path, genesis: Genesis, decisions: list[ProvenDecision]) -> list[dict]:
    (folder / "decisions.jsonl").unlink(missing_ok=True)
    ledger = LedgerFile(folder)
    ledger.begin(genesis)
    for proven in decisions:
        ledger.add(proven)
    ledger.close()
    return [json.loads(line) for line in (folder / "decisions.jsonl").read_text().splitlines()[1:]]


def test_rosters_are_stored_as_changes_and_read_in_any_order(run: SignedRun) -> None:
    made = [ProvenDecision(one, Proof()) for one in history(40, 16)]
    lines = rewrite(run.folder, run.genesis, made)
    assert [line["slot"] for line in lines if "entries" in line] == [1]
    assert [line["slot"] for line in lines if "change" in line] == list(range(4, 26, 3))
    for order in (made, made[::-1], made[1::2] + made[::2]):
        rewrite(run.folder, run.genesis, order)
        assert read_ledger(run.folder)[1] == made


@pytest.mark.parametrize(
    "change",
    [credit, lambda one: replace(one, receipts={}), lambda one: replace(one, assignments={"thief": (0, 1)})],
    ids=["record", "receipt", "roster"],
)
def test_a_changed_part_is_found(run: SignedRun, capsys: pytest.CaptureFixture[str], change) -> None:
    genesis, decisions = read_ledger(run.folder / "report")
    decisions[2] = replace(decisions[2], decision=change(decisions[2].decision))
    rewrite(run.folder / "report", genesis, decisions)
    assert "decision 3 is not signed by a quorum of its voters" in verified(run, capsys)[1]["problems"]


def test_only_a_guest_may_lack_the_details(run: SignedRun, capsys: pytest.CaptureFixture[str]) -> None:
    genesis, decisions = read_ledger(run.folder / "report")
    decisions[2] = replace(decisions[2], decision=decisions[2].decision.without_details())
    edit(run.folder / "report" / "report.json", lambda report: report["steps"][1].update(counted={"A": [0]}))
    rewrite(run.folder / "report", genesis, decisions)
    (problem,) = verified(run, capsys)[1]["problems"]
    assert "lack who has counted what in step 1" in problem
    rewrite(run.folder / "report", replace(genesis, members=(), signature=""), decisions[1:])
    assert verified(run, capsys)[1]["problems"] == []
    edit(run.folder / "report" / "report.json", lambda report: report["steps"][1].update(loss=0.1))
    assert "step 1: loss is 0.1" in verified(run, capsys)[1]["problems"][0]
