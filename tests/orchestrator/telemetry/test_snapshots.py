"""A start reads only what is new in a long history, and its report is that of reading all of it."""

from __future__ import annotations

import shutil
from dataclasses import replace
from functools import partial

import psutil
import pytest

from actors.interface.status import Event
from actors.run_events.checks import WorkDisputed
from actors.run_events.planning import RolledBack
from benchmarks.labs.history import History
from orchestrator.environment.output.files import Journal, read_journal
from orchestrator.ledger.ledger_file import NAME as LEDGER
from orchestrator.ledger.ledger_file import Ledger
from orchestrator.ledger.ledger_index import STRETCH_BYTES, index_of
from orchestrator.telemetry.report import snapshot
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks.recorder import Recorder
from tests.orchestrator.telemetry import runs

pytestmark = pytest.mark.slow
STEPS = 1500
RECORDS = list(runs.commits(STEPS + 10, runs.participants(2, 2), microbatches=2))


def bytes_read_by(work):
    counters = getattr(psutil.Process(), "io_counters", None) or pytest.skip("this system does not count them")
    before = counters().read_chars
    work()
    return counters().read_chars - before


@pytest.mark.parametrize("cut_steps", [250, 10_000], ids=["many cuts", "one cut"])
def test_a_start_and_a_switch_read_little_but_the_two_files_whose_size_is_bounded(tmp_path, cut_steps):
    def start(*, switches):
        report, recorder = history.opened(switches=switches)
        recorder.close()
        assert (report.sums.steps, report.newest.commit) == (steps, steps)

    for steps in (10, 1250):  # the first round is for the imports, which read files too
        history = History(tmp_path / str(steps), steps, cut_steps)
        start(switches=False)
    assert sum(path.stat().st_size for path in history.folder.rglob("*.jsonl")) > 2_000_000
    for switches in (False, True):
        bounded = sum((history.folder / name).stat().st_size for name in (snapshot.NAME, "report.json"))
        # Less than a stretch of the ledger may be without an index, and a switch reads that four times.
        assert bytes_read_by(partial(start, switches=switches)) - bounded < 4 * STRETCH_BYTES


def write(folder, records, events=()):
    report = Report("r")
    recorder = Recorder(report, folder, resume=True)
    for event in events:
        report.add_event(event)
        recorder.event(event)
    for record in records:
        if report.add_commit(record):
            recorder.commit(record)
    recorder.close()


def content(folder):
    report = Report("r")
    Recorder(report, folder, resume=True).close()
    document = report.to_dict()
    for step in document["steps"]:  # a journal's line has the time at which it was written
        del step["time"]
    del document["totals"]["seconds"], document["totals"]["tokens_per_s"], document["written"], document["started"]
    return document | {"incidents": [incident["sentence"] for incident in document["incidents"]]}


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folder = tmp_path_factory.mktemp("report")
    again = [replace(record, era=1, tokens=7) for record in RECORDS[700:STEPS]]
    dispute = Event(runs.START, WorkDisputed.kind, "ann", "results differ", {"name": "ben"})
    write(folder, [*RECORDS[:900], *again], [dispute, Event.of(RolledBack(900, 700), runs.START + 1, "ann")])
    return folder


@pytest.mark.parametrize(
    "further",
    [
        [],
        [replace(record, era=1) for record in RECORDS[STEPS:]],
        [replace(record, era=2) for record in RECORDS[600:610]],
        [*RECORDS[100:110], *RECORDS[800:810]],
    ],
    ids=["nothing", "further steps", "a rollback far back", "repeated and given-up steps"],
)
def test_the_report_after_a_snapshot_equals_that_of_the_whole_journals(stored, tmp_path, further):
    with_snapshot, without = (shutil.copytree(stored, tmp_path / name) for name in ("with", "without"))
    (without / snapshot.NAME).unlink()
    for folder in (with_snapshot, without):
        write(folder, further)
    (without / snapshot.NAME).unlink()
    assert content(with_snapshot) == content(without)
    assert len(read_journal(with_snapshot / Journal.NAME)) == len(read_journal(without / Journal.NAME))


@pytest.mark.parametrize("damage", ["cut off", "garbage", "shorter journal", "other journal"])
def test_a_snapshot_that_does_not_fit_is_ignored(stored, tmp_path, damage):
    folder = shutil.copytree(stored, tmp_path / "report")
    cache, journal = folder / snapshot.NAME, folder / Journal.NAME
    lines = journal.read_bytes().splitlines(keepends=True)
    match damage:
        case "cut off":
            cache.write_bytes(cache.read_bytes()[:-100])
        case "garbage":
            cache.write_bytes(b"\x92\x01\x02")
        case "shorter journal":
            journal.write_bytes(b"".join(lines[:-5]))
        case "other journal":
            journal.write_bytes(b"".join(lines).replace(b'"tokens": 7', b'"tokens": 8'))
    steps = STEPS - 5 * (damage == "shorter journal")
    tokens = 700 * RECORDS[0].tokens + (steps - 700) * (7 + (damage == "other journal"))
    assert [content(folder)["totals"][name] for name in ("steps", "tokens")] == [steps, tokens]


def test_a_check_of_a_ledger_does_not_go_by_its_index_and_its_writer_notices_a_stale_one(tmp_path):
    history = History(tmp_path, 600, 10_000)
    ledger = history.folder / LEDGER
    index = index_of(ledger).read_text()
    index_of(ledger).write_text(index.replace('"stretches":[[', '"stretches":[],"hidden":[['))
    assert len(list(Ledger(history.folder))) == 601 > len(list(Ledger(history.folder, is_own=True)))

    ledger.write_bytes(b"".join(ledger.read_bytes().splitlines(keepends=True)[:11]))
    assert Ledger(history.folder, is_own=True).gapless_slots == 10


def test_two_writers_do_not_both_add_the_steps_that_only_the_ledger_has(tmp_path):
    history = History(tmp_path, 30)
    (history.folder / Journal.NAME).write_bytes(b"")
    genesis = history.genesis(0)
    writers = [Recorder(Report("run", config=genesis.settings), history.folder, resume=True) for _ in range(2)]
    for writer in writers:
        writer.begin(genesis)
    for writer in writers:
        writer.close()
    assert [line["step"] for line in read_journal(history.folder / Journal.NAME)] == list(range(30))
