"""`tessera verify` accepts a true report, and finds what was changed in a false one."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from actors.steps.consensus.decision import Decision
from orchestrator.cli.main import main
from orchestrator.config.loading import as_dict
from orchestrator.ledger.ledger_file import LedgerFile, read_ledger
from orchestrator.run.participants.founding import genesis_of
from orchestrator.telemetry.report.report import Report
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.audit.verification.signed_run import STEPS, SignedRun, credit, edit


@pytest.fixture
def run(tmp_path: Path) -> SignedRun:
    made = SignedRun(tmp_path)
    made.write()
    return made


def verified(run: SignedRun, capsys: pytest.CaptureFixture[str], *options: str) -> tuple[int, dict[str, Any]]:
    """Return exit code and answer."""
    code = main(["verify", str(run.folder / "report"), "--json", *options])
    return code, json.loads(capsys.readouterr().out)


def test_a_true_report(run: SignedRun, capsys: pytest.CaptureFixture[str]) -> None:
    code, answer = verified(run, capsys, "--owner", str(run.folder / "owner" / "ca.pem"))
    assert (code, answer["problems"]) == (0, [])
    assert (answer["decisions"], answer["steps"], answer["finished"]) == (STEPS + 2, STEPS, True)
    work = {one["name"]: one for one in answer["contributions"]}
    assert {name: one["microbatches"] for name, one in work.items()} == {"A": 9, "B": 3, "C": 6, "D": 6}
    assert work["A"]["peer_id"] == run.keys["A"].peer_id
    assert work["A"]["work"] == 3 * work["B"]["work"]
    assert all(one["confirmed"] == one["work"] for one in work.values())


def test_the_text_for_people(run: SignedRun, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["verify", str(run.folder / "report" / "report.json")]) == 0
    text = capsys.readouterr().out
    assert f"{STEPS + 2} decisions are signed, with {STEPS} steps and its end" in text
    assert "The report says the same as the decisions" in text


@pytest.mark.parametrize(
    ("change", "found"),
    [
        (lambda report: report["steps"][1].update(loss=0.5), "step 1: loss is 0.5 in the report, and was 1.0"),
        (lambda report: report["steps"][0]["counted"].update(A=[0, 1, 2, 3]), "step 0: counted is"),
        (lambda report: report["steps"].pop(), "step 2 is missing in the report"),
        (lambda report: report["steps"].append(report["steps"][0] | {"step": 9}), "step 9 is in the report, and in no"),
        (lambda report: report["validation"][0].update(loss=0.1), "the validation before step 3: loss is 0.1"),
        (lambda report: report["totals"].update(tokens=9), "the totals: tokens is 9"),
        (lambda report: report["config"]["model"].update(hidden_size=4096), "model.hidden_size is 4096"),
        (lambda report: report.update(run_id="other"), "the report of run other"),
    ],
)
def test_a_changed_report(run: SignedRun, capsys: pytest.CaptureFixture[str], change: Any, found: str) -> None:
    edit(run.folder / "report" / "report.json", change)
    code, answer = verified(run, capsys)
    assert code == 1
    assert any(found in problem for problem in answer["problems"]), answer["problems"]


def test_the_costs_that_a_site_has_measured_are_not_signed(run: SignedRun, capsys: pytest.CaptureFixture[str]) -> None:
    costs = {"layer_costs": [7] * 9, "block_flops": 7, "block_activations": 7}
    edit(run.folder / "report" / "report.json", lambda report: report["config"]["model"].update(costs))
    code, answer = verified(run, capsys)
    assert (code, answer["problems"]) == (0, [])


def test_a_decision_that_is_missing_or_changed(run: SignedRun, capsys: pytest.CaptureFixture[str]) -> None:
    path = run.folder / "report" / "decisions.jsonl"
    lines = path.read_text().splitlines(keepends=True)
    path.write_text("".join(lines[:3] + lines[4:]))
    assert "step 1 is in the report, and in no decision." in verified(run, capsys)[1]["problems"]
    other = SignedRun(run.folder / "other")
    foreign = (other.write() / "decisions.jsonl").read_text().splitlines(keepends=True)
    path.write_text("".join([*lines[:3], foreign[3], *lines[4:]]))
    assert "decision 3 is not signed by a quorum of its voters" in verified(run, capsys)[1]["problems"]


def test_settings_that_the_participants_did_not_agree_on(run: SignedRun, capsys: pytest.CaptureFixture[str]) -> None:
    """With a larger model, the work of all would be worth more."""
    path = run.folder / "report" / "decisions.jsonl"
    path.write_text(path.read_text().replace('"hidden_size": 128', '"hidden_size": 4096'))
    assert verified(run, capsys)[1]["decisions"] == 0


def test_another_owner_or_other_members_prove_nothing(run: SignedRun, capsys: pytest.CaptureFixture[str]) -> None:
    other = SignedRun(run.folder / "other")
    other.write()
    report = str(run.folder / "report")
    assert main(["verify", report, "--owner", str(other.folder / "owner" / "ca.pem")]) == 2
    assert "another owner" in capsys.readouterr().err
    path = run.folder / "report" / "decisions.jsonl"
    path.write_text(path.read_text().replace(run.keys["A"].peer_id, other.keys["A"].peer_id))
    assert main(["verify", report]) == 2
    assert "has not signed the list of its first participants" in capsys.readouterr().err


def test_work_that_nobody_else_confirms(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """All voters have signed the lie of their leader, but the receipts are for the true work."""
    lying = SignedRun(tmp_path / "lie", credit)
    lying.write()
    assert all(one["confirmed"] == 0 for one in verified(lying, capsys)[1]["contributions"])
    quiet = SignedRun(tmp_path / "quiet", silent=("C",))
    quiet.write()
    work = {one["name"]: one for one in verified(quiet, capsys)[1]["contributions"]}
    assert work["A"]["confirmed"] == work["A"]["work"] // 3  # D has worked on microbatch 2, and C on 0 and 1
    assert work["C"]["confirmed"] == work["C"]["work"]


def test_the_ledger_of_another_version(run: SignedRun, capsys: pytest.CaptureFixture[str]) -> None:
    path = run.folder / "report" / "decisions.jsonl"
    path.write_text(path.read_text().replace('{"format": 5', '{"format": 1'))
    assert main(["verify", str(run.folder / "report")]) == 2
    assert "has format 1, and this Tessera reads format 2" in capsys.readouterr().err


@pytest.mark.parametrize("content", ["", "{}\n", '{"genesis": 5}\n', '{"genesis": {"members": []}}\n', "\x00\n[1]\n"])
def test_a_damaged_ledger_gets_one_sentence(run: SignedRun, capsys: pytest.CaptureFixture[str], content: str) -> None:
    (run.folder / "report" / "decisions.jsonl").write_text(content)
    assert main(["verify", str(run.folder / "report")]) == 2
    assert capsys.readouterr().err.count("\n") == 1


def test_a_damaged_line_or_report_gets_one_sentence(run: SignedRun, capsys: pytest.CaptureFixture[str]) -> None:
    folder = run.folder / "report"
    for content in ("[]", "{}", "no", '{"run_id": 1, "config": [], "steps": 3}'):
        (folder / "report.json").write_text(content)
        assert main(["verify", str(folder)]) == 2
        assert capsys.readouterr().err.count("\n") == 1
    assert main(["verify", "no-such-run"]) == 2
    assert "no-such-run" in capsys.readouterr().err


def test_the_report_of_a_guest_that_has_paused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """It has seen decisions 3 and 4, and 7 and 8. In between, the view has changed."""

    def plan(members: Sequence[Any]) -> list[Decision]:
        records = (commit_record(step, slot=step + 2, tokens=400) for step in range(7))
        return [Decision(one.slot, 1 + (one.slot > 4), tuple(members), one.commit, one) for one in records]

    run = SignedRun(tmp_path, plan=plan)
    folder = run.write()
    decisions, report = read_ledger(folder)[1], Report("run", config=as_dict(run.config))
    joined = genesis_of(run.config, [], run.owner.ca_pem, "")
    assert joined is not None

    def write(*visits: Sequence[Any]) -> None:
        for number, visit in enumerate(visits):
            ledger = LedgerFile(folder, resume=number > 0)
            ledger.begin(joined)
            for proven in visit:
                ledger.add(proven)
                report.add_commit(proven.decision.record)
            ledger.close()
        report.write(folder)

    (folder / "decisions.jsonl").unlink()  # the founder's would be read as an earlier part
    write(decisions[2:4], decisions[6:])
    code, answer = verified(run, capsys)
    assert (code, answer["problems"], answer["steps"]) == (0, [], 4)
    assert (answer["from_beginning"], answer["owner"], answer["trusted_decisions"]) == (False, None, [3, 7])
    assert main(["verify", str(folder)]) == 0 and "are checked: 2 to 3, 6 to 7." in capsys.readouterr().out
    assert main(["verify", str(folder), "--owner", str(tmp_path / "owner" / "ca.pem")]) == 2
    assert "cannot prove who owns the run" in capsys.readouterr().err
    edit(folder / "report.json", lambda shown: shown["steps"][-1].update(loss=0.5))
    assert verified(run, capsys)[0] == 1
    for number in (2, 3, 6):
        changed = list(decisions)
        changed[number] = replace(changed[number], decision=replace(changed[number].decision, clip_factor=0.5))
        write(changed[2:4], changed[6:])
        assert f"decision {number + 1} is not signed by a quorum of its voters" in verified(run, capsys)[1]["problems"]


def test_each_site_may_have_its_own_gateway(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    answering = SignedRun(tmp_path, settings=["serve.while_training=true", "serve.listen=none", "serve.cache_mb=5"])
    report = answering.write() / "report.json"
    assert verified(answering, capsys)[1]["problems"] == []
    edit(report, lambda values: values["config"]["serve"].update(max_context=7))
    assert "serve.max_context is 7" in verified(answering, capsys)[1]["problems"][0]
