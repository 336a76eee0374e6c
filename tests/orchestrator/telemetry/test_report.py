"""The report: its fields, its totals, and records that repeat, arrive late or are not finite."""

from __future__ import annotations

import dataclasses
import json
import math
import os
from pathlib import Path

import pytest

from actors.interface.status import Event
from actors.run_events.membership import MemberDied, MemberJoined
from orchestrator.environment.output.files import Journal, dump, plain, read_journal, write_atomic
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks.recorder import Recorder, record_from
from tests.orchestrator.telemetry import runs

STEP_FIELDS = {
    "step", "loss", "grad_norm", "tokens", "seconds", "boundary_bytes", "boundary_bytes_by_boundary",
    "averaging_bytes", "control_bytes", "lr", "counted",
}  # fmt: skip
TOTALS = {
    "steps", "tokens", "seconds", "tokens_per_s", "boundary_bytes", "averaging_bytes", "control_bytes", "final_loss",
    "final_validation_loss", "outcome", "failure",
}  # fmt: skip


def test_a_written_report_has_every_field(tmp_path: Path) -> None:
    runs.report(8, 4, 30).write(tmp_path)
    report = json.loads((tmp_path / "report.json").read_text())
    assert report["schema"] == "tessera.report/1"
    assert (report["run_id"], report["command"]) == ("quickstart-7f3a", "tessera simulate")
    assert {"python", "torch", "ray", "deepspeed", "tessera"} <= set(report["versions"])
    assert len(report["participants"]) == 8
    assert {"name", "stage", "parameters", "share", "first_layer", "last_layer", "embedding", "head"} <= set(
        report["participants"][0]
    )
    assert [set(step) >= STEP_FIELDS for step in report["steps"]] == [True] * 30
    assert set(report["totals"]) >= TOTALS
    assert set(report["events"][0]) == {"time", "kind", "participant", "detail", "data"}
    assert (tmp_path / "report.html").read_text().startswith("<!doctype html>")
    assert {path.name for path in tmp_path.iterdir()} == {"report.json", "report.html"}, "no temporary files stay"


def test_totals_are_sums_over_steps() -> None:
    report = runs.report(8, 4, 30).to_dict()
    totals, steps = report["totals"], report["steps"]
    assert totals["steps"] == 30
    assert totals["tokens"] == 30 * 16 * 512
    for name in ("boundary_bytes", "averaging_bytes", "control_bytes"):
        assert totals[name] == sum(step[name] for step in steps)
    assert sum(totals["boundary_bytes_by_boundary"].values()) == totals["boundary_bytes"]
    assert totals["seconds"] == pytest.approx(sum(step["seconds"] for step in steps))
    assert totals["tokens_per_s"] == pytest.approx(totals["tokens"] / totals["seconds"])
    assert totals["final_loss"] == steps[-1]["loss"]
    assert (totals["final_validation_loss"], totals["outcome"]) == (1.47, "finished")


def test_wall_time_includes_pauses() -> None:
    clock = runs.Clock()
    report = Report("r", clock=clock)
    for record in runs.commits(3, []):
        clock.now += 10.0
        report.add_commit(dataclasses.replace(record, seconds=2.0))
    assert report.to_dict()["totals"]["seconds"] == pytest.approx(22.0)


def test_the_closing_record_counts_only_as_validation() -> None:
    report = Report("r")
    report.add_commit(runs.closing(5, 1.5))
    document = report.to_dict()
    assert document["steps"] == []
    assert document["validation"] == [{"step": 5, "loss": 1.5}]
    assert document["totals"]["final_validation_loss"] == 1.5


def test_repeated_and_unordered_records_give_the_same_report() -> None:
    members = runs.participants(4, 2)
    records = [*runs.commits(12, members), runs.closing(12)]
    clock = runs.Clock()
    ordered, shuffled = Report("r", clock=clock), Report("r", clock=clock)
    assert all(ordered.add_commit(record) for record in records)
    for record in [*reversed(records), *records]:
        shuffled.add_commit(record)
    assert not shuffled.add_commit(record_from(json.loads(json.dumps(records[0].to_dict()))))
    assert shuffled.to_dict() == ordered.to_dict()


def test_a_different_record_of_the_same_commit_replaces_it() -> None:
    report = Report("r")
    record = next(runs.commits(1, []))
    assert report.add_commit(record)
    assert report.add_commit(dataclasses.replace(record, loss=9.0))
    assert report.to_dict()["totals"]["final_loss"] == 9.0
    assert report.to_dict()["totals"]["steps"] == 1


def test_a_rollback_removes_the_steps_after_its_commit() -> None:
    report = Report("r")
    records = list(runs.commits(10, []))
    first = records[:8]
    again = [dataclasses.replace(record, loss=1.5, era=1) for record in records[5:]]
    for one in (*first, *again[:2]):
        report.add_commit(one)
    document = report.to_dict()
    assert [step["step"] for step in document["steps"]] == list(range(7)), "the old steps are removed"
    assert document["totals"]["steps_lost"] == 3
    for one in (first[6], first[7], *again, *first):  # repeated by other participants, in any order
        report.add_commit(one)
    steps = report.to_dict()["steps"]
    assert [step["step"] for step in steps] == list(range(10))
    assert [step["era"] for step in steps] == [0] * 5 + [1] * 5
    assert report.to_dict()["totals"]["steps_lost"] == 3


def test_a_repeated_event_is_kept_once() -> None:
    report = Report("r")
    assert report.add_event(Event(1.0, "lost", "ada", "x"))
    assert not report.add_event(Event(1.0, "lost", "ada", "x"))
    assert len(report.to_dict()["events"]) == 1


def test_the_largest_model_share_is_kept() -> None:
    report = Report("r")
    (one,) = runs.participants(1, 1)
    report.set_participants([dataclasses.replace(one, share=0.6)])
    report.set_participants([dataclasses.replace(one, share=0.2, stage=1)])
    document = report.to_dict()
    assert document["max_model_share"] == 0.6
    assert document["participants"][0]["share"] == 0.2
    assert [segment["stage"] for segment in document["participants"][0]["segments"]] == [0, 1]


def test_the_report_of_a_reference_run_has_no_participants() -> None:
    document = runs.report(0, 1, 3).to_dict()
    assert document["participants"] == []
    assert document["max_model_share"] is None


@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_figures_that_are_not_finite_become_null(tmp_path: Path, bad: float) -> None:
    report = Report("r", config={"lr": bad})
    record = dataclasses.replace(next(runs.commits(1, [])), loss=bad, grad_norm=bad, validation_loss=bad)
    assert report.add_commit(record)
    assert not report.add_commit(record_from(record.to_dict())), "a repeat is one even where NaN differs from itself"
    report.finish("failed", "diverged")
    report.write(tmp_path)

    def refuse(constant: str) -> None:
        raise AssertionError(constant)

    document = json.loads((tmp_path / "report.json").read_text(), parse_constant=refuse)
    assert document["steps"][0]["loss"] is None
    assert document["totals"]["final_loss"] is None
    assert document["config"] == {"lr": None}


def test_the_final_loss_of_a_diverged_run_is_null() -> None:
    report = Report("r")
    first, second = runs.commits(2, [])
    report.add_commit(first)
    report.add_commit(dataclasses.replace(second, loss=math.nan))
    assert report.to_dict()["totals"]["final_loss"] is None


def test_an_unknown_outcome_is_refused() -> None:
    with pytest.raises(ValueError, match="done"):
        Report("r").finish("done")


def test_dump_writes_one_line_for_each_list_item() -> None:
    document = {"a": [{"x": 1}, {"x": 2}], "b": {"y": "é\n"}, "c": []}
    assert json.loads(dump(document)) == document
    assert '\n  {"x": 1},\n' in dump(document)


def test_plain_converts_types_that_json_lacks() -> None:
    assert plain({1: (1, {2}), "p": Path("x"), "n": math.nan}) == {"1": [1, [2]], "p": "x", "n": None}


def test_a_failed_atomic_write_keeps_the_old_file(tmp_path: Path) -> None:
    path = tmp_path / "f"
    write_atomic(path, "old")
    with pytest.raises(UnicodeEncodeError):
        write_atomic(path, "\ud800")
    assert path.read_text() == "old"
    assert list(tmp_path.iterdir()) == [path]


def test_the_journal_is_flushed_and_an_incomplete_line_is_skipped(tmp_path: Path) -> None:
    records = list(runs.commits(3, runs.participants(2, 2)))
    path = tmp_path / Journal.NAME
    journal = Journal(tmp_path)
    for record in records[:2]:
        journal.append(record.to_dict())
    assert len(read_journal(path)) == 2, "readable during the run"
    journal.close()
    with path.open("a") as file:
        file.write('{"step": 2, "com')  # the writer died here
    report = Report("r")
    resumed = Recorder(report, tmp_path, resume=True)
    assert report.records() == records[:2]
    resumed.commit(records[2])
    resumed.close("finished")
    assert [line["step"] for line in read_journal(path)] == [0, 1, 2]


def test_a_new_run_in_the_same_folder_keeps_the_old_journal(tmp_path: Path) -> None:
    for _ in range(3):
        journal = Journal(tmp_path)
        journal.append({"step": 0})
        journal.close()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["metrics.1.jsonl", "metrics.2.jsonl", "metrics.jsonl"]


def test_the_report_is_written_regularly(tmp_path: Path) -> None:
    clock = runs.Clock(0.0)
    report = Report("r")
    recorder = Recorder(report, tmp_path, clock=clock)
    first, second = runs.commits(2, [])
    recorder.commit(first)
    assert not (tmp_path / "report.json").exists()
    clock.now = 11.0
    report.add_commit(second)
    recorder.commit(second)
    assert json.loads((tmp_path / "report.json").read_text())["totals"]["outcome"] is None
    recorder.close("finished")


def test_what_many_participants_report_is_one_event_until_it_happens_again() -> None:
    report, died = Report("r"), MemberDied("ann", "7f", 3, refused=True, declared_by="ben")
    told = [report.add_event(Event.of(died, at, who)) for at, who in ((1, "ben"), (2, "fay"), (3, "gus"), (300, "fay"))]
    assert told == [True, False, False, True]
    assert [event["participant"] for event in report.to_dict()["events"]] == ["ben", "fay"]
    assert [one["sentence"] for one in report.to_dict()["incidents"]] == []
    report.incidents.finish(400)
    assert [one["participant"] for one in report.to_dict()["incidents"]] == ["ann"]


def test_a_participant_is_back_if_one_that_was_cut_off_says_so_first() -> None:
    """What such a participant says of others does not count, but what the others say then does."""
    report = Report("r", clock=lambda: 60.0)
    for at, name in ((1.0, "ann"), (1.1, "ben")):
        report.add_event(Event.of(MemberDied(name, name, 3, refused=False, declared_by="fay"), at, "fay"))
    for at, who in ((9.0, "ann"), (9.1, "fay")):
        report.add_event(Event.of(MemberJoined("ben", "ben", 4, returned=True), at, who))
    report.incidents.advance(60.0)
    away = {one["participant"]: one["ended"] for one in report.to_dict()["incidents"]}
    assert away == {"ann": None, "ben": 9.1}


def test_events_of_killed_and_other_writers_are_read_from_the_journal(tmp_path: Path) -> None:
    first = Recorder(Report("r", "simulate", {}), tmp_path)
    first.event(Event(1.5, "lost", "amber-otter", "its mesh process died"))
    report = Report("r", "simulate", {})
    second = Recorder(report, tmp_path, resume=True)  # the first was killed: it closed nothing
    others = Journal(tmp_path, resume=True, name=Journal.EVENTS)
    others.append(dataclasses.asdict(Event(2.5, "shards", "sage-deer", "its shard was killed")))
    others.append({"of": "another version"})
    others.close()
    second.event(Event(3.5, "finished", "sage-deer", ""))
    second.close("finished")
    events = json.loads((tmp_path / "report.json").read_text())["events"]
    for journal in (first._events, first._journal, first._ledger):
        journal.close()
    assert [event["kind"] for event in sorted(events, key=lambda event: event["time"])] == [
        "lost",
        "shards",
        "finished",
    ]


def test_the_final_report_has_the_steps_that_another_writer_has_recorded(tmp_path: Path) -> None:
    """Participants take turns if the one that writes the report is cut off for a while."""
    records = list(runs.commits(4, runs.participants(2, 2)))
    reports = Report("r", "simulate", {}), Report("r", "simulate", {})
    first, second = (Recorder(report, tmp_path, resume=True) for report in reports)
    for record, writer in zip(records, (first, second, second, first), strict=True):
        reports[writer is second].add_commit(record)
        writer.commit(record)
    second.close()
    first.close("finished")
    assert [step["step"] for step in json.loads((tmp_path / "report.json").read_text())["steps"]] == [0, 1, 2, 3]


def test_journals_of_another_version_or_with_damaged_bytes_are_continued(tmp_path: Path) -> None:
    (record,) = runs.commits(1, [])
    strange = b'{"step": 0}\n{"step": 1, "boundary_bytes": 5}\n\xff\xfe\n[]\n{"time": null, "kind": "x"}\n'
    line = json.dumps(record.to_dict() | {"time": 1.0}).encode()
    (tmp_path / Journal.NAME).write_bytes(strange + line + b"\n")
    (tmp_path / Journal.EVENTS).write_bytes(strange + b'{"time": null, "kind": "a", "participant": "", "detail": ""}\n')
    report = Report("r")
    recorder = Recorder(report, tmp_path, resume=True)
    assert report.records() == [record]
    recorder.close("finished")
    assert json.loads((tmp_path / "report.json").read_text())["events"] == []


def test_a_path_that_is_not_utf_8_does_not_prevent_the_report(tmp_path: Path) -> None:
    source = os.fsdecode(b"/data/\xff.txt")
    Report("r", "simulate", {"data": {"source": source}}).write(tmp_path)
    assert json.loads((tmp_path / "report.json").read_text())["config"]["data"]["source"] == ".../?.txt"
