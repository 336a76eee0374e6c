"""The decisions of a flowing run that has lost a member are verified, paid and followed."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.ledger.ledger_file import read_ledger
from orchestrator.run.reference.routes import decided_routes, recorded_routes
from tests.releases.conftest import only

pytestmark = only("flowing")
MICROBATCH_TOKENS = 32


def test_work_is_confirmed_also_beside_a_lost_neighbour(release, capsys):
    assert main(["verify", ".", "--json"]) == 0
    members = json.loads(capsys.readouterr().out)["contributions"]
    assert sum(member["microbatches"] for member in members) == 125
    for member in members:
        assert sum(member["tokens"].values()) == MICROBATCH_TOKENS * member["microbatches"]
        assert member["confirmed"] == member["work"] or member["stages"] == [2]


def test_shares_pay_each_counted_microbatch_in_full(release, capsys):
    assert main(["shares", ".", "--csv"]) == 0
    rows = capsys.readouterr().out.splitlines()[1:]
    assert sum(int(row.split(",")[3]) for row in rows) == 125 * MICROBATCH_TOKENS


def test_a_report_can_neither_hide_nor_invent_dropped_tokens(release, capsys):
    report = json.loads((release / "report.json").read_text())
    del report["totals"]["dropped_tokens"]
    report["steps"][0]["dropped_tokens"] = 5
    (release / "report.json").write_text(json.dumps(report))
    assert main(["verify", ".", "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["problems"] == [
        "step 0: dropped_tokens is 5 in the report, and was 0 in the run.",
        "the totals: dropped_tokens is None in the report, and was 203 in the run.",
    ]


@pytest.mark.slow
def test_the_reference_follows_the_run_and_says_what_was_dropped(release, capsys):
    assert main(["reference", "--config", "run.yaml", "run_id=same", "telemetry.output=out", "--routes", "."]) == 0
    paths = (release / "report.json", release / "out/same-reference/report.json")
    run, reference = ([step["loss"] for step in json.loads(path.read_text())["steps"]] for path in paths)
    assert reference == pytest.approx(run, rel=1e-5)
    assert "more tokens were dropped, 13." in "".join(capsys.readouterr())
    assert "of the planned tokens dropped" in paths[1].with_suffix(".html").read_text()
    assert main(["reference", "--config", "run.yaml", "train.steps=2", "telemetry.output=out"]) == 0
    assert "rounds do not flow here" in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    ("setting", "words"), [("train.steps=13", "lacks step 12"), ("train.num_microbatches=5", "num_microbatches=4")]
)
def test_the_reference_refuses_other_settings(release, setting, words):
    with pytest.raises(ConfigError, match=words):
        recorded_routes(".", load("run.yaml", [setting]))


def test_the_reference_names_a_round_without_a_trace(release):
    config = load("run.yaml", [])
    first = next(proven.decision for proven in read_ledger(release)[1] if proven.decision.record)
    record = replace(first.record, local_steps=replace(first.record.local_steps, trace=None))
    with pytest.raises(ConfigError, match="cannot follow the flowing round from step 0"):
        decided_routes([replace(first, record=record)], config, config.steering)
