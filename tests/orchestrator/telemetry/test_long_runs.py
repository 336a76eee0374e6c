"""A long run costs no more than a short one: its series are thinned, its totals exact, its journals streamed."""

from __future__ import annotations

import json
import math
import os
import random
import re
import tracemalloc
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actors.interface.status import Event
from actors.steps.consensus.commit_record import StepProfile
from benchmarks.soak.command import reachable_bytes
from orchestrator.environment.output.files import Journal, read_journal
from orchestrator.environment.output.ranges import Ranges
from orchestrator.telemetry.page.charts import WIDTH
from orchestrator.telemetry.page.html import render_page
from orchestrator.telemetry.report.participant_timelines import MAX_SEGMENTS
from orchestrator.telemetry.report.report import MAX_EVENTS_THINNED, Report
from orchestrator.telemetry.report.step_series import step_entry
from orchestrator.telemetry.report.thinned_series import MAX_POINTS
from orchestrator.telemetry.report.totals import totals
from orchestrator.telemetry.sinks import recorder
from orchestrator.telemetry.sinks.recorder import Recorder
from orchestrator.telemetry.terminal.progress_stats import MAX_LOSSES, ProgressStats
from tests.orchestrator.telemetry import runs

pytestmark = pytest.mark.slow
STEPS = 3000
MEMBERS = runs.participants(2, 2)


@pytest.fixture(scope="module")
def records():
    return list(runs.commits(STEPS, MEMBERS, microbatches=2))


def reported(records):
    report = Report("r", clock=runs.Clock())
    for record in records:
        report.add_commit(record, runs.START + 2 * record.step)
    return report


def assert_totals(document, records):
    """They are those of a report that has every step."""
    validation = [{"loss": one.validation_loss} for one in records if one.validation_loss is not None]
    right = totals([step_entry(one, runs.START + 2 * one.step) for one in records], validation)
    assert {key: document["totals"][key] for key in right} == right


def test_a_short_run_keeps_every_step(records):
    document = reported(records[:MAX_POINTS]).to_dict()
    assert [step["step"] for step in document["steps"]] == list(range(MAX_POINTS))
    assert not document["series"]["thinned"]
    assert "The charts show" not in render_page(document)


def test_a_long_run_keeps_ends_spikes_and_validation_in_any_order(records):
    records = list(records)
    spikes = {333: {"loss": 50.0}, 777: {"loss": math.nan}, 1234: {"grad_norm": 99.0}, 2001: {"seconds": 60.0}}
    for step, change in spikes.items():
        records[step] = replace(records[step], **change)
    report = reported(records)
    document = report.to_dict()
    kept = {step["step"] for step in document["steps"]}
    assert len(kept) <= MAX_POINTS and kept >= {0, STEPS - 1, *spikes}
    assert [point["step"] for point in document["validation"]] == list(range(0, STEPS, 10))
    assert_totals(document, records)
    page = render_page(document)
    assert f"of {STEPS:,} steps" in page and "metrics.jsonl has every step" in page
    widths = re.findall(r'width="([\d.]+)"[^>]*class="fill boundary-bytes"', page)
    assert sum(map(float, widths)) > WIDTH / 2, "a bar is as wide as the steps that it stands for"
    assert not any(report.add_commit(record) or report.lacks(record) for record in records), "repeats are recognised"
    blocks = [records[start : start + 100] for start in range(0, STEPS, 100)]
    random.Random(1).shuffle(blocks)
    assert reported(record for block in blocks for record in block).to_dict() == document


def test_validation_at_every_step_is_thinned_and_keeps_the_best(records):
    document = reported(replace(one, validation_loss=0.1 if one.step == 1501 else 2.0) for one in records).to_dict()
    points = {point["step"] for point in document["validation"]}
    assert len(points) <= MAX_POINTS and points >= {0, 1501, STEPS - 1}


def test_the_final_validation_loss_after_a_rollback_is_that_of_the_step_before(records):
    records = [replace(one, validation_loss=one.step / 7) for one in records]
    again = replace(records[1003], era=1, validation_loss=None)
    assert_totals(reported([*records, again]).to_dict(), [*records[:1003], again])


@pytest.mark.parametrize("disk_is_full", [False, True])
def test_rollbacks_into_the_thinned_past_keep_the_totals(records, monkeypatch, disk_is_full):
    def full(*given):
        raise OSError(28, "No space left on device")

    if disk_is_full:
        monkeypatch.setattr(os, "pwrite", full)
    first = [replace(one, era=1, tokens=7, counted={"new": [0]}) for one in records[1237:2000]]
    second = [replace(one, era=2, tokens=3, control_bytes=1) for one in records[301:310]]
    report = reported([*records, *first])
    assert_totals(report.to_dict(), [*records[:1237], *first])
    for record in [*second, records[2500], first[5]]:
        report.add_commit(record, runs.START + 2 * record.step)
    document = report.to_dict()
    assert_totals(document, [*records[:301], *second])
    assert (document["totals"]["steps_lost"], document["series"]["steps_missing"]) == (STEPS - 1237 + 2000 - 301, 0)


def test_missing_steps_are_named_until_they_arrive(records):
    report = reported([*records[5:40], *records[60:]])
    document = report.to_dict()
    assert (document["series"]["steps_missing"], document["series"]["missing_ranges"]) == (20, [[40, 59]])
    assert "20 in all: 41 to 60." in (page := render_page(document)) and "begin with step 6." in page
    for record in [*records[:60], replace(records[70], tokens=1)]:
        report.add_commit(record, runs.START + 2 * record.step)
    assert report.to_dict()["series"]["steps_missing"] == 0
    assert_totals(report.to_dict(), [*records[:70], replace(records[70], tokens=1), *records[71:]])


def test_events_segments_and_the_progress_are_bounded(records):
    report, stats = Report("r", clock=runs.Clock()), ProgressStats(STEPS)
    for record in records:
        report.add_commit(record)
        stats.add(record)
        report.add_event(Event(runs.START + record.step, "note", "ada", str(record.step)))
        report.set_participants([replace(MEMBERS[0], stage=record.step // 10 % 2)], runs.START + record.step)
    document = report.to_dict()
    (lane,) = document["participants"]
    assert (len(document["events"]), document["series"]["events_dropped"]) == (MAX_EVENTS_THINNED, 2000)
    assert (len(lane["segments"]), lane["segments_merged"]) == (MAX_SEGMENTS, 200)
    assert (lane["first_seen"], lane["last_seen"]) == (runs.START, runs.START + STEPS - 1)
    assert len(stats.losses) <= MAX_LOSSES and stats.losses == [one.loss for one in records[::4]]


def test_a_writer_that_takes_over_streams_the_journal_and_reads_no_line_twice(records, tmp_path: Path, monkeypatch):
    records = [replace(one, profiles={"ada": StepProfile(1.0)}) for one in records]
    first = Recorder(Report("r"), tmp_path)
    for record in records[:-1]:
        first.commit(record)
    parsed = []
    real = recorder.record_from
    monkeypatch.setattr(recorder, "record_from", lambda line: parsed.append(line["step"]) or real(line))
    first.close()
    assert parsed == [], "it has written all of them itself"
    report = Report("r")
    second = Recorder(report, tmp_path, resume=True)
    assert reachable_bytes(report) < 1.2 * reachable_bytes(reported(records[:MAX_POINTS]))
    assert not any(report.add_commit(record) for record in records[-50:-1]), "a line without profiles is the same step"
    report.add_commit(records[-1])
    second.commit(records[-1])
    second.close("finished")
    assert parsed == list(range(STEPS - 1))
    assert json.loads((tmp_path / "report.json").read_text())["totals"]["tokens"] == STEPS * 1024
    lines = read_journal(tmp_path / Journal.NAME)
    assert [line["step"] for line in lines[990:1020] if line["profiles"]] == [*range(990, 1000), 1001, 1011]
    journal = Journal(tmp_path, resume=True)
    tracemalloc.start()
    count, peak = sum(1 for _ in journal.news()), tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    journal.close()
    assert count == STEPS and peak < journal.known / 20


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 12))))
def test_ranges_are_a_set(changes):
    ranges, numbers = Ranges(), set()
    for adds, number in changes:
        for one in (ranges, numbers):
            (one.add if adds else one.discard)(number)
    assert [n for first, last in ranges.ranges() for n in range(first, last + 1)] == sorted(numbers)
    absent = set(range(min(numbers, default=0), max(numbers, default=0))) - numbers
    assert [n for first, last in ranges.gaps() for n in range(first, last + 1)] == sorted(absent)
