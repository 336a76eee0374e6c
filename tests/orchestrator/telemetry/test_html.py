"""The report page: well formed, self-contained, and safe against hostile names."""

from __future__ import annotations

import dataclasses
import json
import re
from html.parser import HTMLParser

import pytest
from markupsafe import Markup

from actors.interface.status import Event
from actors.steps.consensus.commit_record import StepProfile, StepTimeline
from orchestrator.telemetry.page.charts import Scale, padded, ticks, whole_ticks
from orchestrator.telemetry.page.html import render_page
from orchestrator.telemetry.page.templating import page_environment
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks.recorder import record_from
from tests.orchestrator.telemetry import runs

VOID = {"meta", "br"}
HOSTILE = "\"><script>alert(1)</script><img src=x onerror='x'>&\x00\x1b[2J"


class Reader(HTMLParser):
    """Checks that elements nest, and keeps them, their attributes and the text."""

    def __init__(self) -> None:
        super().__init__(convert_charrefs=True)
        self.open: list[str] = []
        self.seen: list[tuple[str, dict[str, str | None]]] = []
        self.text = ""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.seen.append((tag, dict(attrs)))
        if tag not in VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.seen.append((tag, dict(attrs)))

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.text += data


def read(page: str) -> Reader:
    reader = Reader()
    reader.feed(page)
    reader.close()
    assert reader.open == []
    return reader


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "stages", "steps"),
    [
        (0, 1, 0),
        (0, 1, 30),
        (1, 1, 0),
        (1, 1, 1),
        (2, 1, 2),
        (3, 3, 5),
        (8, 4, 60),
        (64, 8, 1000),
        (64, 1, 20),
        (16, 16, 3),
    ],
)
def test_the_page_is_well_formed_for_runs_of_all_sizes(number: int, stages: int, steps: int) -> None:
    page = render_page(runs.report(number, stages, steps).to_dict())
    reader = read(page)
    assert not re.search(r"\b(nan|inf)\b", re.sub(r"<script>.*?</script>", "", page, flags=re.S), re.I)
    assert len(page) < 700_000
    for kind, attributes in reader.seen:
        if kind == "rect":
            assert float(attributes["width"] or 0) >= 0
            assert float(attributes["height"] or 0) >= 0
    for member in runs.participants(number, stages):
        assert member.name in reader.text


def test_the_page_loads_nothing_from_the_network() -> None:
    page = render_page(runs.report(8, 4, 60).to_dict())
    for _, attributes in read(page).seen:
        assert not {"src", "href", "xlink:href", "action", "data"} & set(attributes)
    assert not re.search(r"https?:|url\(|@import|fetch\(|XMLHttp", page)


def test_hostile_names_are_escaped() -> None:
    report = Report(HOSTILE, HOSTILE, {HOSTILE: HOSTILE, "data": {"tokenizer": HOSTILE}})
    members = [dataclasses.replace(m, name=m.name + HOSTILE, state=HOSTILE) for m in runs.participants(4, 2)]
    report.set_participants(members)
    for record in runs.commits(3, members):
        report.add_commit(record)
    report.add_event(Event(runs.START, HOSTILE, members[0].name, HOSTILE, {}, "X", "warning"))
    report.add_event(Event(runs.START, HOSTILE, HOSTILE, HOSTILE, {}, "Y", "warning"))
    report.finish("failed", HOSTILE)
    page = render_page(report.to_dict())
    reader = read(page)
    kinds = [kind for kind, _ in reader.seen]
    assert kinds.count("script") == 1
    assert "img" not in kinds
    assert not any(name.startswith("on") for _, attributes in reader.seen for name in attributes)
    assert "\x00" not in page
    assert "\x1b" not in page


def test_the_page_shows_the_failure_and_the_unit_of_the_loss() -> None:
    text = read(render_page(runs.report(3, 3, 5, outcome="failed", failure="stage 2 is lost").to_dict())).text
    assert "stage 2 is lost" in text
    assert "nats/byte" in text
    config = {"data": {"tokenizer": "bpe"}}
    assert "nats/token" in read(render_page(Report("r", config=config).to_dict())).text


def test_an_unfinished_run_is_shown_as_running() -> None:
    assert "running" in read(render_page(Report("r").to_dict())).text


def test_text_is_escaped_and_markup_is_not() -> None:
    template = page_environment({}).from_string('<b title="{{ title }}">{{ text }}{{ markup }}</b>')
    assert template.render(text="<i>", markup=Markup("<u></u>"), title='"') == '<b title="&quot;">&lt;i&gt;<u></u></b>'


@pytest.mark.parametrize(("low", "high"), [(0, 1), (0, 0.003), (5.1, 5.4), (0, 1e12), (-3, 7), (2, 2)])
def test_ticks_are_few_and_within_the_range(low: float, high: float) -> None:
    found = ticks(low, high)
    assert len(found) <= 12
    assert all(low - 1e-9 <= tick <= high + 1e-9 for tick in found)


def test_a_scale_of_a_single_value_does_not_divide_by_zero() -> None:
    assert Scale(3, 3, 0, 10)(3) == 5
    assert whole_ticks(4, 4) == [4]
    low, high = padded(0.0, 0.0, zero=False)
    assert low < high


def test_the_page_of_a_home_shows_its_share_of_the_work() -> None:
    report = runs.report(3, 2, 2).to_dict()
    report["config"]["mesh"] = {"participants": ["ann"]}
    for step in report["steps"]:
        step["counted"] = {"ann": [0], "bob": [1], "cat": [0, 1]}
    assert re.search(r"Computed here2microbatches25\S*\s?% of the work", read(render_page(report)).text)
    report["config"]["mesh"]["hosted"] = True
    assert "of the work in these steps" not in read(render_page(report)).text


def test_the_page_draws_the_newest_timelines_on_one_time_axis_also_from_a_journal() -> None:
    members = runs.participants(2, 2)
    timelines = {"ben": StepTimeline(1.0, HOSTILE[:2] + "FB", ".rb."), "ada": StepTimeline(0.5, "FF..BW", ".ss...")}
    profiles = {name: StepProfile(seconds=4.0, timeline=timeline) for name, timeline in timelines.items()}
    report = Report("run")
    for record in runs.commits(3, members):
        timed = dataclasses.replace(record, profiles=profiles if record.step < 2 else {}, stages={"ada": 0, "ben": 1})
        report.add_commit(record_from(json.loads(json.dumps(timed.to_dict()))))
    reader = read(render_page(report.to_dict()))
    assert "Step 2, from the decision" in reader.text
    lanes = [one for kind, one in reader.seen if kind == "svg" and "preserveaspectratio" in one]
    assert [one["viewbox"] for one in lanes] == ["0 0 8 20", "0 0 4 20"], "4 s in slices of each"
    assert re.fullmatch(
        r"ada\ncomputes 66.7 % of the time\nsends 33.3 %, receives 0(\.0)? %", lanes[0]["aria-label"] or ""
    )
    bars = [(one["class"], one["d"]) for kind, one in reader.seen if kind == "path" and "time-" in (one["class"] or "")]
    assert bars[0] == ("fill time-forward", "M0 4H2v12H0z")
    assert bars[-2:] == [("fill time-link", "M2 0H3v3H2z"), ("fill time-other", "M1 17H3v3H1z")]
