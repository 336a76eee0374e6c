"""`tessera verify` on a run whose report is thinned. The bounds are scaled down, as signatures take time."""

from __future__ import annotations

import json
import random
import shutil

import pytest

from actors.steps.consensus.decision import Decision
from benchmarks.soak.command import reachable_bytes
from orchestrator.audit.verification import report_check
from orchestrator.cli.main import main
from orchestrator.ledger.ledger_file import Ledger
from orchestrator.ledger.proofs.proven_run import follow
from orchestrator.telemetry.report import thinned_series
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.audit.verification.signed_run import COUNTED, SignedRun, edit

pytestmark = pytest.mark.slow
SPIKE, ROLLBACK, STEPS = 10, 37, 90


def plan(members):
    """70 steps, a rollback into the thinned past, and the rest."""
    chance, slots, stages = random.Random(0), iter(range(2, 1000)), {one.name: one.stage for one in members}
    for era, steps in enumerate((range(70), range(ROLLBACK, STEPS))):
        if era:
            yield Decision(next(slots), 1, members, ROLLBACK, rollbacks=((70, ROLLBACK),))
        for step in steps:
            loss = 9.0 if step == SPIKE else chance.random()
            record = commit_record(step, counted=COUNTED, stages=stages, era=era, loss=loss, validation_loss=loss)
            yield Decision(next(slots), 1, members, step + 1, record, finished=step == STEPS - 1)


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in (("MAX_POINTS", 50), ("MAX_INTERVALS", 10), ("NEWEST", 5)):
            patch.setattr(thinned_series, name, value)
        patch.setattr(report_check, "MAX_POINTS", 50)
        yield SignedRun(tmp_path_factory.mktemp("long"), plan=plan).write()


@pytest.fixture
def folder(written, tmp_path):
    return shutil.copytree(written, tmp_path / "report")


def verified(folder, capsys):
    main(["verify", str(folder), "--json"])
    return json.loads(capsys.readouterr().out)


def test_a_true_report_is_accepted_whatever_the_order_of_the_ledger(folder, capsys):
    assert json.loads((folder / "report.json").read_text())["series"]["thinned"]
    answer = verified(folder, capsys)
    assert (answer["problems"], answer["steps"]) == ([], STEPS)
    assert {one["name"]: one["microbatches"] for one in answer["contributions"]}["A"] == 3 * STEPS
    ledger = Ledger(folder)
    assert reachable_bytes(follow(ledger.genesis, ledger)) < reachable_bytes(list(ledger)) / 10
    genesis, *lines = (folder / "decisions.jsonl").read_text().splitlines(keepends=True)
    lines.append('{"slot": 7, "deci\n')
    random.Random(0).shuffle(lines)
    (folder / "decisions.jsonl").write_text("".join([genesis, *lines]))
    assert verified(folder, capsys) == answer


def without(name, step):
    return lambda report: report.update({name: [one for one in report[name] if one["step"] != step]})


@pytest.mark.parametrize(
    ("change", "found"),
    [
        (without("steps", SPIKE), f"step {SPIKE} is missing"),
        (without("steps", STEPS - 1), f"step {STEPS - 1} is missing"),
        (without("validation", SPIKE), f"the validation before step {SPIKE} is missing"),
        (lambda report: report["steps"][1].update(loss=0.25), "loss is 0.25"),
        (lambda report: report["totals"].update(tokens=40 * len(report["steps"])), "the totals: tokens"),
        (lambda report: report["totals"]["microbatches_by_participant"].update(B=999), "microbatches_by_participant"),
        (lambda report: report["series"].update(steps_every=1024), "the run is too short for that"),
        (lambda report: report["series"].update(thinned=False), "thinned is False"),
        (lambda report: report.pop("series"), "is missing in the report, and so are all up to step"),
    ],
)
def test_a_false_report_is_found(folder, capsys, change, found):
    edit(folder / "report.json", change)
    assert any(found in problem for problem in verified(folder, capsys)["problems"])
