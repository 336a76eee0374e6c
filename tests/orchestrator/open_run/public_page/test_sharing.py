"""What a stranger learns from the page: who asks, what it costs, how to install, and whether the run trains."""

import contextlib
import functools
import http.server
import io
import json
import threading
import time
import zipfile
from dataclasses import replace
from importlib import metadata
from unittest import mock

import pytest
from PIL import Image

from actors.interface.status import Event, RunPhase
from actors.run_events.leadership import StepPaused
from actors.run_events.run_end import RunStopping
from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.environment.installation.versions import VERSION
from orchestrator.environment.output.console import PlainConsole
from orchestrator.open_run.admission.preflight import site_warnings
from orchestrator.open_run.public_page import publisher
from orchestrator.open_run.public_page.costs import joining_costs
from orchestrator.open_run.public_page.credit import CreditWatch
from orchestrator.open_run.public_page.folder import is_page
from orchestrator.open_run.public_page.health import page_status
from orchestrator.open_run.public_page.html import render_public_page
from orchestrator.open_run.public_page.run_state import RunState, problems_of
from orchestrator.open_run.public_page.summary import About, Evaluation
from orchestrator.open_run.public_page.writer import PageWriter
from orchestrator.telemetry.format.changes import ShownChange
from sharding.plan.steering import Change
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.open_run.public_page.open_run import ADA, BEN
from tests.orchestrator.telemetry import runs

STATUS = replace(runs.status(runs.participants(4, 2), 2, 100), latest=commit_record(1, seconds=2.0))


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *arguments):
        pass


@contextlib.contextmanager
def served(folder):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(QuietHandler, directory=folder)) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


def states(*statuses, event=None):
    """Return the state a minute after the first status, while the last one is repeated."""
    state = RunState()
    for now in range(50):
        state.take_status(now, statuses[min(now, len(statuses) - 1)])
        if event is not None and now == 1:
            state.take_event(now, Event.of(event, 0.0, ""))
    return state.at(50)[0]


def test_a_run_trains_only_while_its_steps_advance():
    long_round = replace(STATUS, latest=commit_record(1, seconds=40.0, round=(0, 16)))
    assert states(*(replace(STATUS, commit=commit) for commit in range(50))) == "training"
    assert states(STATUS) == "paused"
    assert states(long_round) == "training"
    assert states(replace(long_round, phase=RunPhase.PAUSED)) == "paused"
    assert states(replace(long_round, stages=3)) == "paused"
    assert states(long_round, event=StepPaused(2, 0, "no quorum")) == "paused"
    assert states(long_round, long_round, replace(long_round, commit=18), event=StepPaused(2, 0, "")) == "training"
    assert states(long_round, event=RunStopping("")) == "stopping"
    assert states(long_round, long_round, replace(STATUS, phase=RunPhase.STOPPED), event=RunStopping("")) == "stopped"
    restarted = (long_round, long_round, replace(STATUS, phase=RunPhase.STARTING), replace(long_round, commit=18))
    assert states(*restarted, event=RunStopping("")) == "training"
    building = tuple(replace(member, state="joining") for member in STATUS.participants)
    assert states(replace(STATUS, latest=None, stages=2, participants=building)) == "starting"
    hung = RunState()
    for now in (0, 600, 3600):
        hung.take_status(now, replace(STATUS, latest=None))
        assert hung.at(now)[0] == ("paused" if now == 3600 else "training")
    silent = RunState()
    silent.take_status(0, long_round)
    assert silent.at(40)[0] == "paused"


@pytest.mark.slow
def test_a_stop_is_written_at_once_and_the_page_has_the_labs_own_release(run, monkeypatch):
    monkeypatch.setattr(publisher, "FIRST_INTERVAL_S", 3600.0)
    written = {"starting": threading.Event(), "stopping": threading.Event(), "stopped": threading.Event()}
    publish = PageWriter.publish

    def watched(self, now, *arguments, **options):
        publish(self, now, *arguments, **options)
        written[now.state].set()

    monkeypatch.setattr(PageWriter, "publish", watched)
    public = replace(run.config.public, page=str(run.page), url="https://lab.example/run", title="Otter")
    public = replace(public, install="own")
    sink = publisher.PagePublisher(replace(run.config, public=public), run.report, run.owner, lambda: (0, ""), print)
    assert written["starting"].wait(120)
    sink.stopping()
    assert written["stopping"].wait(120) and not written["stopped"].is_set()
    sink.close("stopped")
    assert written["stopped"].is_set()

    joining = json.loads((run.page / "run.json").read_bytes())["joining"]
    assert f"'tessera-train @ https://lab.example/run/{joining['wheel']}'" in joining["install"]
    with zipfile.ZipFile(run.page / joining["wheel"]) as wheel:
        names = set(wheel.namelist())
        packed = metadata.PathDistribution(zipfile.Path(wheel, f"tessera_train-{VERSION}.dist-info/"))
        assert {str(path) for path in packed.files} == names > {"orchestrator/__main__.py"}
        assert packed.version == VERSION and 's3fs>=2024.12; extra == "s3"' in packed.requires
    assert 'og:image" content="https://lab.example/run/preview.png"' in (run.page / "index.html").read_text()
    with Image.open(run.page / "preview.png") as image:
        assert image.size == (1200, 630)


@pytest.mark.slow
def test_the_costs_of_the_large_run_are_those_of_its_plan():
    costs = joining_costs(load(str(RUN_CONFIGS / "open_3b.yaml"), ["public.min_up_mbps=250"]))
    assert costs.gb_per_day == pytest.approx(2360, rel=0.25)
    assert costs.memory_gib * 2**30 == pytest.approx(10.3e9, rel=0.25)
    assert costs.card_gib < 12


def test_the_labs_texts_stay_text_and_only_addresses_are_links(run):
    about = About("<b>Otter", "One.\n\nTwo\u202e", contact="javascript:x, lab@example.org (https://example.org/a).")
    evaluations = [Evaluation("task\u202e", "acc\u202e", [(1, 0.5), (2, 0.6)])]
    changes = [ShownChange(1, "data.mix=100% \u202ebew")]
    loss = [(1, 3.0), (3, 2.0)]
    page = render_public_page(replace(run.now, about=about, evaluations=evaluations, changes=changes, loss=loss))
    assert "\u202e" not in page and "<b>Otter" not in page and 'href="javascript' not in page
    assert 'href="mailto:lab@example.org"' in page and 'href="https://example.org/a"' in page
    assert all(flag in page for flag in ("--gb-per-day", "--hours", "--up"))


def test_a_change_has_the_numbers_that_the_command_has_said(run):
    run.train(16)
    run.decide(changes=(Change(16, json.dumps({"train.steps": "+5000"}), b"signed"),))
    PageWriter(publisher.PageFolder(str(run.page)), run.report, "open", run.owner, run.config.steering).publish(run.now)
    assert "after step 16</b>train.steps=5016" in (run.page / "index.html").read_text()


@pytest.mark.connected
def test_a_homepage_is_neither_replaced_nor_taken_for_the_page(run):
    run.page.mkdir()
    (run.page / "index.html").write_text("<h1>Our lab</h1>")
    with pytest.raises(ValueError, match="not Tessera's"):
        run.publish()
    assert [path.name for path in run.page.iterdir()] == ["index.html"]
    with served(run.page) as url:
        assert "something else" in site_warnings(url, is_written=False)[0]


@pytest.mark.parametrize("name", ["state.json", "now.json", "preview.png"])
def test_no_other_file_of_a_homepage_is_replaced(run, name):
    run.page.mkdir()
    (run.page / name).write_text("ours")
    with pytest.raises(ValueError, match=f"{name} is not Tessera's"):
        run.publish()
    assert (run.page / name).read_text() == "ours"


@pytest.mark.connected
def test_the_page_of_another_run_is_not_taken_for_this_one(run):
    run.publish()
    with served(run.page) as url:
        assert site_warnings(url, is_written=True, run_id=run.config.run_id) == []
        assert "page of the run" in site_warnings(url, is_written=True, run_id="next")[0]


def test_the_status_of_a_page_is_repeated_while_it_is_watched(run, monkeypatch, capsys):
    run.publish()
    monkeypatch.setattr(
        "orchestrator.open_run.commands.public_page.time", mock.Mock(**{"sleep.side_effect": [None, KeyboardInterrupt]})
    )
    main(["status", str(run.page), "--watch", "--json"])
    assert capsys.readouterr().out.count('"healthy"') == 2


@pytest.mark.parametrize(
    ("changes", "age_s", "code", "words"),
    [
        ({"bottleneck": "Bottleneck: latency"}, -3600, 0, "Bottleneck: latency"),
        ({}, 61, 1, "last written"),
        ({"state": "paused", "reason": "stage 0 has no machine"}, -3600, 1, "stage 0 has no machine"),
        ({"problems": ["no checkpoint"]}, -3600, 1, "no checkpoint"),
        ({"state": "stopping"}, -3600, 1, "it is stopping"),
        ({"state": "stopping"}, 61, 1, "it is stopped"),
        ({"state": "stopped"}, 9999, 1, "it is stopped"),
        ({"state": "finished"}, 9999, 0, "has finished"),
    ],
)
def test_the_status_of_a_page_is_an_exit_code(run, capsys, changes, age_s, code, words):
    run.writer().publish(replace(run.now, updated=time.time() - age_s, **changes))
    console = PlainConsole(file=io.StringIO())
    assert is_page(str(run.page)) and not is_page("open")
    assert (
        page_status(str(run.page), console, False) == page_status(str(run.page / "index.html"), console, True) == code
    )
    assert words in console.file.getvalue()
    assert json.loads(capsys.readouterr().out)["healthy"] == (code == 0)
    (run.page / "run.json").write_text("<html>")
    assert page_status(str(run.page), console, False) == page_status(str(run.report), console, False) == 2


def test_checkpoints_that_stay_away_are_a_problem():
    config = load(None, ["checkpoint.url=memory://lab", "checkpoint.interval=10"])
    assert not problems_of(config, replace(STATUS, commit=35, checkpoint=(0, 20)))
    assert problems_of(config, replace(STATUS, commit=45, checkpoint=(0, 20)))


def test_credit_is_the_same_with_and_without_a_page(run):
    watches = [CreditWatch("open", run.owner_key, page, run.report) for page in (str(run.page), "")]
    for event in (lambda: None, lambda: run.roll_back(4), lambda: run.start(2, (1, 6))):
        event()
        run.train(6)
        run.publish()
        for watch in (*watches, *watches):
            watch.refresh()
        assert watches[0].leaderboard == watches[1].leaderboard
    board = watches[1].leaderboard
    assert (board.ranked, board.rows[ADA].rank, board.rows[BEN].tokens) == (2, 1, 1200)
