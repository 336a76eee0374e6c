"""What the public page counts over rollbacks, resumes and outages, and what it must not show."""

from __future__ import annotations

import contextlib
import io
import json
import re
import shutil
import threading
from dataclasses import replace
from fractions import Fraction

import pytest

from actors.interface.status import ContributorStatus
from actors.steps.consensus.decision import Decision
from actors.transport.security.identity import Owner
from checkpoint.format.errors import StoreError
from orchestrator.audit.shares.division import Share, shares_of
from orchestrator.audit.shares.lineage import lineage_of
from orchestrator.audit.shares.statement import Statement
from orchestrator.audit.shares.stored_runs import StoredRuns
from orchestrator.config.run_config import ConfigError
from orchestrator.config.shares import SharesConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.evaluations import Figure
from orchestrator.ledger.ledger_file import Ledger
from orchestrator.ledger.ledger_tail import LedgerTail
from orchestrator.open_run.public_page import publisher, writer
from orchestrator.open_run.public_page.check import check_page
from orchestrator.open_run.public_page.curves import MAX_INTERVALS, Curves
from orchestrator.open_run.public_page.folder import PageFolder, upload_options
from orchestrator.open_run.public_page.html import MAX_ROWS, render_public_page
from orchestrator.open_run.public_page.segments import read_segment
from orchestrator.open_run.public_page.standings import Standings
from orchestrator.open_run.public_page.summary import Row
from sharding.plan.steering import Change
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.open_run.public_page.open_run import ADA, BEN, OpenRun
from tests.orchestrator.telemetry import runs


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 3000)


def summary(run):
    return json.loads((run.page / "run.json").read_bytes())


def tokens(run):
    return {row["account"]: row["tokens"] for row in summary(run)["leaderboard"]}


def is_proven(run):
    found = check_page(str(run.page), lambda run_id, owner: True)
    return bool(found.rows) and all(map(found.is_verified, found.rows))


def test_lost_steps_earn_nothing_and_the_shares_are_those_of_tessera_shares(run):
    page = run.writer()
    run.train(10)
    page.publish(run.now)
    run.roll_back(4, changes=(Change(4, skipped=24),))
    run.train(3)
    page.publish(run.now, [Figure("piqa", "acc", "9 examples", 0.5, step=5), Figure("piqa", "acc", "", 0.6, step=7)])
    run.train(2)  # the lab is killed before it has published these
    run.start(2, resumed=(1, 6))
    run.train(2)
    run.publish()
    found = summary(run)
    assert (found["step"], found["tokens"], found["missing_steps"]) == (8, 3200, [])
    assert tokens(run) == {ADA: 1600, BEN: 800, "founders": 4000}
    assert [step for step, _ in found["loss"]] == list(range(1, 9))
    assert found["evaluations"] == [{"task": "piqa", "metric": "acc", "points": [[5, 0.5]]}]
    assert found["changes"] == [{"step": 4, "settings": "", "skipped": 24, "is_not_finite": False}]
    assert is_proven(run)
    stored = StoredRuns()
    stored.search([run.report])
    lineage = lineage_of(stored, stored.add(run.report))
    shares = shares_of(lineage.runs, SharesConfig(), lambda _, name, peer: "founders" * (name in ("first", "last")))
    assert {row["name"]: row["share"] for row in found["leaderboard"]} == {
        one.name.split()[0]: pytest.approx(float(one.share)) for one in shares
    }


def test_steps_count_again_when_a_resume_returns_to_them(run):
    run.train(8)
    run.start(1)  # by mistake, without checkpoint.resume
    run.train(1)
    run.publish()
    assert tokens(run)[BEN] == 100
    run.start(2, resumed=(0, 8))
    run.publish()
    assert tokens(run)[BEN] == 800
    assert is_proven(run)


def test_a_convicted_machine_forfeits_its_later_work_until_a_pardon(run, monkeypatch):
    monkeypatch.setattr("orchestrator.open_run.public_page.standings.first_forfeited", lambda decision, peer: 3)
    run.train(8)
    run.decide(convicted=(run.peers["door_Ada-0-0002"],))
    run.publish()
    assert tokens(run)[ADA] == 800 + 300
    assert [row["removed"] for row in summary(run)["leaderboard"]] == [1, 0, 0]
    run.roll_back(5)
    run.publish()
    assert tokens(run)[ADA] == 500 + 300
    run.decide(convicted=())
    run.publish()
    assert tokens(run)[ADA] == 1000


def test_steps_whose_records_are_lost_are_named(run):
    run.train(3)
    run.publish()
    run.train(3)
    run.close()
    shutil.rmtree(run.report)
    run.start(1, resumed=(0, 5))
    run.train(1)
    run.publish()
    assert summary(run)["missing_steps"] == [[4, 5]]
    assert tokens(run)[BEN] == 400


class WatchedFolder(PageFolder):
    def __init__(self, url, failing=""):
        super().__init__(str(url))
        self.failing = failing
        self.files = []

    def read(self, name):
        self.files.append(name)
        return super().read(name)

    def write(self, name, data):
        if name == self.failing:
            raise StoreError("the store is down")
        self.files.append(name)
        super().write(name, data)


def test_records_only_grow_and_a_new_writer_touches_only_the_last_segment(run):
    run.train(20)
    run.publish()
    before = {path: path.read_bytes() for path in sorted(run.page.glob("records/*.jsonl"))}
    run.train(1)
    folder = WatchedFolder(run.page)
    run.writer(folder).publish(run.now)
    assert all(path.read_bytes().startswith(data) for path, data in before.items())
    assert [path for path in before if f"records/{path.name}" in folder.files] == list(before)[-1:] != list(before)


@pytest.mark.parametrize("failing", ["state.json", "run.json", "index.html"])
def test_nothing_is_lost_or_counted_twice_after_a_failed_upload(run, failing):
    run.train(2)
    run.publish()
    run.train(9)
    with pytest.raises(StoreError):
        run.writer(WatchedFolder(run.page, failing)).publish(run.now)
    run.publish()
    assert tokens(run)[BEN] == 1100
    assert is_proven(run)


def test_the_page_of_another_run_is_not_replaced(run):
    run.publish()
    with pytest.raises(ValueError, match="page of the run with another owner"):
        writer.PageWriter(PageFolder(str(run.page)), run.report, "open", Owner.create(run.page / "other"))


def test_a_missing_decision_is_awaited_once(run):
    run.train(3)
    path = run.report / "decisions.jsonl"
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(lines[:3] + lines[4:]))
    tail = LedgerTail(path)
    tail.look()
    assert [one.decision.slot for one in tail.after(0, is_complete=False)] == [1, 2]
    assert [one.decision.slot for one in tail.after(2, is_complete=False)] == [4]


def test_the_sources_of_a_changed_mix_stay_private_and_the_signatures_still_fit(run):
    mix = [{"source": "/home/lab/web", "weight": 3}, {"source": "https://nas.lab.test/code", "weight": 1}]
    run.train(2)
    run.decide(changes=(Change(2, json.dumps({"data.mix": mix}), b"signed"),))
    run.train(5)
    run.publish()
    segments = sorted(run.page.glob("records/*.jsonl"))
    published = [one.decision for path in segments for one in read_segment(path.read_bytes())]
    assert [one.digest for one in published] == [one.decision.digest for one in Ledger(run.report)]
    run.start(1, resumed=(0, 6), changes=json.dumps({"mixes": [[48, mix]]}))
    run.train(1)
    run.publish()
    texts = [repr(published), *(path.read_text(errors="replace") for path in run.page.rglob("*.*"))]
    assert not [text for text in texts if re.search("/home/lab|nas.lab", text)]
    assert summary(run)["changes"][0]["settings"] == "data.mix=75% web + 25% code"
    assert is_proven(run)
    resumed = run.page / "records" / f"{summary(run)['records'][1]['start']}.json"
    resumed.write_text(resumed.read_text().replace('"resume_commit": 6', '"resume_commit": 7'))
    assert "has not signed the settings" in check_page(str(run.page), lambda run_id, owner: True).problems[0]


def test_names_stay_text_and_the_page_loads_nothing(tmp_path):
    with contextlib.closing(OpenRun(tmp_path, ben_name='<img src="x">\u202e')) as run:
        run.train(1)
        run.publish()
    page = (run.page / "index.html").read_text()
    assert "&lt;img src=&quot;x&quot;&gt;\\u202e" in page
    assert re.findall(r'(?:src|href)="([^"]*)"', page) == ["data:,", "run.json"]
    assert 'property="og:title"' in page
    assert is_proven(run)


def test_series_and_page_are_bounded(run):
    standings = Standings()
    standings.begin(run.genesis, list)
    curves = Curves()
    for step in range(5000):
        decision = Decision(step + 1, 1, (), step + 1, commit_record(step, loss=9 - step / 1000, validation_loss=5.0))
        standings.add(decision, 0, list)
        curves.add(decision, standings)
    loss = curves.loss(standings)
    assert MAX_INTERVALS / 2 <= len(loss) <= MAX_INTERVALS + 1
    assert all(value == pytest.approx(9 - step / 1000, abs=0.002) for step, value in loss)
    rows = [Row(rank, f"{rank:016x}", f"person-{rank}", 10**9, 0.001, 10**9) for rank in range(1, 3001)]
    page = render_public_page(replace(run.now, step=5000, loss=loss, leaderboard=rows))
    assert page.count("data-account=") == MAX_ROWS
    assert len(page) < 500_000


def test_a_bucket_gets_the_types_of_the_files():
    assert upload_options(("s3", "s3a"), "index.html")["ContentType"] == "text/html; charset=utf-8"
    assert upload_options(("gs", "gcs"), "run.json")["content_type"] == "application/json"
    assert upload_options(("memory",), "run.json") == {}


def publish_until_closed(run, page):
    problems = []
    config = replace(run.config, public=replace(run.config.public, page=str(page)))
    sink = publisher.PagePublisher(config, run.report, run.owner, lambda: (7, "tessera-open1-x"), problems.append)
    sink.status(runs.status(runs.participants(4, 2), 2, 100))
    return sink, problems


@pytest.mark.slow
def test_the_last_page_of_a_site_that_leaves_a_living_run_does_not_say_stopped(run):
    sink, _ = publish_until_closed(run, run.page)
    sink.run_continues = True
    sink.close("stopped")
    assert summary(run)["state"] == "training"


@pytest.mark.slow
def test_a_driver_that_ends_before_its_participants_does_not_call_the_figures_final(run):
    sink, _ = publish_until_closed(run, run.page)
    sink.stopping()
    sink.is_cut_short = True
    sink.close("stopped")
    assert summary(run)["state"] == "stopping"


def test_a_machine_that_is_gone_does_not_compute(run):
    members = runs.participants(4, 2, dead=1)
    homes = tuple(
        ContributorStatus(one.name, key, one.stage, True) for one, key in zip(members[2:], (ADA, BEN), strict=True)
    )
    sink, _ = publish_until_closed(run, run.page)
    sink.status(replace(runs.status(members, 2, 100), contributors=homes))
    sink.close()
    assert summary(run)["online"] == {ADA: 1}
    assert [stage["contributors"] for stage in summary(run)["stages"]] == [1, 0]


def test_the_page_and_tessera_shares_round_a_share_alike(run):
    """Each of three equal rows is 33.33 %, although they then do not add up to 100."""
    run.train(1)
    stored = StoredRuns()
    stored.search([run.report])
    thirds = [Share(name, training=Fraction(1, 3)) for name in ("Ada", "Ben", "Cy")]
    console = PlainConsole(file=io.StringIO(), width=200)
    Statement(lineage_of(stored, stored.add(run.report)), SharesConfig(), thirds, None, ()).show(console)
    page = render_public_page(replace(run.now, leaderboard=[Row(1, ADA, "Ada", 1, 0.33333333, 1)]))
    assert console.file.getvalue().count("33.33%") == 3 and 'data-cell="share">33.33%' in page


def test_the_last_page_has_the_end_of_the_run(run):
    sink, problems = publish_until_closed(run, run.page)
    run.train(2)
    sink.close("finished")
    found = summary(run)
    assert (found["state"], found["step"], found["joining"]["line"], problems) == ("finished", 2, "", [])
    assert [(one["founders"], one["reserved"]) for one in found["stages"]] == [(2, False), (2, True)]


def test_a_store_that_hangs_is_reported_and_holds_nothing_up(run, monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(PageFolder, "write", lambda *arguments: released.wait())
    monkeypatch.setattr(publisher, "CLOSE_S", 0.01)
    sink, problems = publish_until_closed(run, run.page)
    sink.close("stopped")
    assert problems == ["its store is too slow"]
    released.set()
    sink._thread.join()


def test_a_store_that_fails_is_reported(run):
    sink, problems = publish_until_closed(run, "nosuch://bucket")
    sink.close("stopped")
    assert "is not a URL of a folder" in problems[-1]


@pytest.mark.parametrize("source", ["/home/lab/tessera", "https://me:secret@example.org/tessera.git"])
def test_the_install_line_has_no_path_and_no_credentials(source):
    with pytest.raises(ConfigError, match=r"public\.install: everybody sees it"):
        publisher.public_install_command(source)


def test_a_missed_change_of_members_costs_that_start_and_not_the_page(run):
    run.train(2)
    with pytest.MonkeyPatch.context() as absent:
        absent.setattr(run._ledger, "add", lambda proven: None)
        run.decide(view_number=2)
    run.train(2)
    page = run.writer()
    page.publish(run.now, is_last=True)
    assert "missed changes" in page.warning
    assert summary(run)["problems"] == [writer.BEHIND]
    run.start(1, (0, 4))
    run.train(1)
    run.publish()
    found = check_page(str(run.page), lambda *_: None)
    assert (found.problems, found.step, len(found.missing_steps)) == ([], 5, 1)


def test_a_run_that_has_finished_without_a_driver_gets_its_last_page(run):
    run.train(2)
    run.publish()
    run.train(3)
    run.writer().publish_end()
    found = summary(run)
    assert (found["state"], found["step"], found["total_steps"]) == ("finished", 5, 100)
    assert is_proven(run)


def test_a_ledger_that_takes_the_place_of_another_is_followed(run):
    run.train(3)
    page = run.writer()
    page.publish(run.now)
    run.start(1, (0, 3))
    run.train(1)
    page.publish(run.now)
    found = check_page(str(run.page), lambda *_: None)
    assert (found.problems, found.step) == ([], 4)
