"""A report says who limits the run now, at which step participants came and went, and as of when it speaks."""

import io
import json
from dataclasses import replace
from pathlib import Path

import pytest

from actors.interface.status import ContributorStatus, Event, RunPhase
from actors.run_events.driver import NewcomerStarted, ParticipantKilled
from actors.run_events.membership import MemberDied
from actors.run_events.planning import ViewChanged
from actors.run_events.run_end import RunStopping
from orchestrator.environment.output.console import PlainConsole
from orchestrator.telemetry.page.html import render_page
from orchestrator.telemetry.profile.run_profile import status_bottleneck
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.telemetry import Telemetry
from orchestrator.telemetry.terminal.line_progress import LineProgress
from tests.orchestrator.telemetry import runs
from tests.orchestrator.telemetry.test_bottleneck import found, profile
from tests.orchestrator.telemetry.test_html import read

RELEASES = Path(__file__).parents[2] / "releases"
STORED = [path for path in sorted(RELEASES.glob("*/report.json")) if path.parent.name != "0275dc1"]
"""The first release's report has no incidents, so it keeps the page that it has."""
MEMBERS = runs.participants(5, 2)
"""ada, cleo and emil serve stage 0, and ben and dora stage 1."""


class Run:
    """Steps of a second each, for the report and the terminal."""

    def __init__(self):
        self.clock = runs.Clock()
        self.report = Report("run", clock=self.clock, total_steps=100)
        self.telemetry = Telemetry(self.report, clock=self.clock)
        self.terminal = io.StringIO()
        self.telemetry.add("progress", lambda: LineProgress(PlainConsole(file=self.terminal, width=300), 100))
        self._records = runs.commits(100, MEMBERS)

    def train(self, steps, **busy):
        """Those who are named take part, and are busy for these tenths of the time."""
        members = [member for member in MEMBERS if member.name in busy]
        self.telemetry.status(runs.status(members, 0, 100))
        for _ in range(steps):
            self.clock.now += 1
            stages = {member.name: member.stage for member in members}
            profiles = {name: profile(tenths) for name, tenths in busy.items()}
            self.telemetry.commit(replace(next(self._records), seconds=1.0, stages=stages, profiles=profiles))
        self.clock.now += 0.1

    def show(self, states, **changes):
        members = [replace(member, state=states[member.name]) for member in MEMBERS if member.name in states]
        self.telemetry.status(replace(runs.status(members, 0, 100), **changes))

    def finish(self, outcome="finished"):
        self.clock.now += 2
        self.telemetry.finish(outcome)
        return self.report.to_dict()


@pytest.fixture
def quickstart():
    run = Run()
    run.train(20, ada=4, ben=4, cleo=4, dora=4)
    run.telemetry.report(ParticipantKilled("dora", 1))
    run.show({"dora": "dead"})
    run.train(5, ada=3, ben=6.4, cleo=3)
    run.telemetry.report(NewcomerStarted("emil"))
    run.train(5, ada=3, ben=6.4, cleo=3)
    run.telemetry.report(ViewChanged(3, 4, left=(), joined=("emil",), stages=(0,)), "ada")
    run.train(50, ada=2, ben=6.4, cleo=2, emil=2)
    return run


def test_the_bottleneck_is_that_of_the_present_participants(quickstart):
    report = quickstart.finish()
    sentence = "Bottleneck: the shards of stage 1 (ben), busy 64 % of the time since step 32;"
    assert sentence in read(render_page(report)).text and sentence in quickstart.terminal.getvalue()
    bars = [
        one
        for _, one in read(render_page(report)).seen
        if "MFU" in one.get("title", "") or "of memory" in one.get("title", "")
    ]
    (ben,) = (bar for bar in bars if bar["title"].startswith("ben"))
    assert "21.3 % forward\n42.7 % backward" in ben["title"], "its bar has the same steps"
    assert [bar["title"][:4] for bar in bars if "earlier" in bar["class"]] == ["dora"]


def test_a_participant_that_is_lost_after_the_last_step_is_no_bottleneck():
    run = Run()
    run.train(5, ada=4, ben=7, cleo=4, dora=9)
    run.show({"dora": "dead"})
    assert run.finish("stopped")["bottleneck"]["participants"] == ["ben"]
    assert "stage 1 (ben)" in run.terminal.getvalue()

    profiles = {"ada": profile(), "ben": profile(7), "cleo": profile(), "dora": profile(9)}
    status = replace(runs.status(runs.participants(4, 2, dead=1), 5, 100), profiles=profiles)
    assert status_bottleneck(status).participants == ("ben",)
    assert status_bottleneck(replace(status, participants=tuple(runs.participants(2, 2, dead=1)))) is None


def test_no_link_of_the_mesh_leads_to_a_lost_participant(quickstart):
    mesh = render_page(quickstart.finish()).partition('aria-label="The mesh')[2].partition("</svg>")[0]
    assert mesh.count("<path") == 4 and mesh.count("average their gradients") == 2


def test_no_bar_is_longer_than_the_sentence_allows():
    assert "No shard and no link is busy for more than 59 %" in found({"a1": profile(5.84)}).sentence
    assert "no stage in the mean of its replicas, is busy for more than 55 %" in found({"a1": profile(8)}).sentence


def test_a_kill_and_a_join_have_their_steps_on_the_curves_in_the_table_and_under_the_lanes(quickstart):
    report = quickstart.finish()
    assert [(one["change"], one["after_step"]) for one in report["incidents"]] == [("lost", 20), ("joined", 30)]
    page = render_page(report)
    loss, speed = (
        page.partition(f'aria-label="{name} over steps"')[2].partition("</svg>")[0]
        for name in ("Loss", "Tokens per second")
    )
    for chart in (loss, speed):
        assert 'class="change lost"><title>after step 20\ndora (stage 1) was killed' in chart
        assert 'class="change joined"><title>after step 30\nemil has joined' in chart
    assert "<td>08:53:40</td><td>20</td>" in page
    lanes = read(page).text.partition("Participants over time")[2].partition("What happened")[0]
    assert "step1020304050607080time (UTC)08:53:20" in lanes


def test_the_report_of_a_killed_run_says_when_it_was_written(quickstart, tmp_path):
    quickstart.report.write(tmp_path)
    assert "running as of 2025-10-09 08:54:40 UTC" in read((tmp_path / "report.html").read_text()).text
    report = quickstart.finish("stopped")
    assert report["progress"]["remaining_s"] is None
    text = read(render_page(report)).text
    assert "ended 2025-10-09 08:54:42 UTC" in text and "running" not in text and "Time left" not in text


@pytest.mark.parametrize("seen_as", ["active", "suspect", "dead", "left"])
def test_contributors_have_left_after_a_stop_unless_they_were_lost_before(seen_as):
    run = Run()
    run.train(3, ada=4, ben=4, cleo=4, dora=4, emil=4)
    homes = tuple(ContributorStatus(name, name, 0, True) for name in ("cleo", "emil"))
    before = {"ada": "active", "ben": "active", "cleo": "active", "emil": "dead"}
    run.show(before, contributors=homes)
    stop = Event.of(RunStopping("stopped by a user"), run.clock.now, "ada")
    run.show(before | {"cleo": seen_as}, contributors=homes, events=(stop,))
    run.clock.now += 1
    run.telemetry.report(MemberDied(name="cleo", peer_id="c", incarnation=1, refused=True, declared_by="ada"), "ada")
    run.show(before | {"cleo": seen_as, "dora": "dead"}, contributors=homes, phase=RunPhase.STOPPED)
    report = run.finish("stopped")
    states = {one["name"]: one["state"] for one in report["participants"]}
    assert states == before | {"cleo": "left", "dora": "dead"}
    assert "suspect" not in json.dumps(report["participants"])
    assert not [one for one in report["incidents"] if one["participant"] == "cleo"]


@pytest.mark.parametrize("path", STORED, ids=lambda path: path.parent.name)
def test_a_stored_report_is_drawn_again(path):
    """`tessera eval` adds its figures to the page."""
    report = json.loads(path.read_text())
    text = read(render_page(report)).text
    assert all(incident["sentence"] in text for incident in report["incidents"])
    assert f"in {report['totals']['steps']} step" in text
