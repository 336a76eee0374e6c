"""`report.html`: the report as one self-contained page."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

from actors.steps.consensus.contributors import public_name
from orchestrator.environment.output.evaluations import COLUMNS, Figure
from orchestrator.telemetry.format.changes import ShownChange
from orchestrator.telemetry.format.states import look_of
from orchestrator.telemetry.format.text import count, layers, loss, loss_unit, moment, share, size
from orchestrator.telemetry.page.charts import (
    Mark,
    Series,
    change_marks,
    line_chart,
    mark_legend,
    samples,
    stacked_bars,
)
from orchestrator.telemetry.page.markup import Markup, join, svg, tag
from orchestrator.telemetry.page.mesh_picture import mesh_picture, stage_class
from orchestrator.telemetry.page.page_style import SCRIPT, STYLE
from orchestrator.telemetry.page.tiles import is_hosted, microbatches, tiles, trains
from orchestrator.telemetry.page.timeline import (
    ACTIVITIES,
    GLYPHS,
    LEGEND,
    step_timeline,
    time_bars,
    time_range,
    timeline,
    tone,
)

TONES = {"finished": "good", "failed": "bad", "stopped": "note"}
PURPOSES = (("boundary", "boundary-bytes"), ("averaging", "averaging-bytes"), ("control", "control-bytes"))
PREFERENCES = {
    "margin": ("How much more the chosen answer has gained than the rejected one, times beta.", "{:.3g}"),
    "accuracy": ("The fraction of pairs with a positive margin.", "{:.0%}"),
}
"""The explanation and the format of each figure of a preference-tuning run."""
OF_CLUBS = ("shares", "share_mb", "trustees", "threshold", "trustee_timeout_s", "admission")
"""Sections and settings that have no effect in a run with one owner."""
MAX_DEVICE_KINDS = 8
MAX_INCIDENTS = 500
MAX_FIGURES = 500
MAX_RANGES = 5
MAX_MEMBER_MARKS = 30
"""More joins and losses would hide the curves, so only the newest get a mark."""
DAY_S = 86_400


def render_page(report: Mapping[str, Any], more_script: str = "", box: Markup | None = None) -> str:
    """Return the page of a report, given the content of report.json, a script to add, and a box below the figures."""
    return document(report["run_id"], _sections(report, box), more_script)


def document(run_id: str, sections: Sequence[Markup], more_script: str = "") -> str:
    """Return a page with these sections."""
    head = tag(
        "head",
        tag("meta", charset="utf-8"),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("title", f"{run_id} · Tessera"),
        tag("style", Markup(STYLE)),
    )
    body = tag("body", tag("main", *sections), tag("script", Markup(SCRIPT + more_script)))
    return f"<!doctype html>\n{tag('html', head, body, lang='en')}\n"


def _sections(report: Mapping[str, Any], box: Markup | None) -> list[Markup]:
    parts = [_header(report), _banner(report), tiles(report)]
    parts += [box] if box else []
    parts += [tag("p", text, class_="hint") for text in _coverage(report)]
    if report.get("evaluations"):
        parts.append(_evaluations([Figure(**one) for one in report["evaluations"]]))
    if report["participants"]:
        parts.append(_mesh(report))
    if trains(report):
        parts.append(tag("div", _loss(report), _throughput(report), class_="pair"))
        if report["config"].get("train", {}).get("objective") == "dpo":
            parts.append(tag("div", *(_preference(report, name) for name in PREFERENCES), class_="pair"))
        if report["participants"] or any(report["totals"]["boundary_bytes_by_boundary"].values()):
            parts.append(tag("div", _bytes(report), _counted(report), class_="pair"))
    if any(participant["profile"] for participant in report["participants"]):
        parts.append(_time(report))
    if report["timeline"] is not None:
        parts.append(_step(report))
    if report["participants"]:
        hint = "Colour shows the stage; pale while joining, dotted while absent. "
        hint += "✕ problem, ▲ problem that has passed, ◆ other event."
        parts.append(_section("Participants over time", hint, timeline(report)))
    if lines := report.get("data"):
        parts.append(_section("Data", "", join([tag("p", line) for line in lines])))
    return [*parts, _incidents(report), _details(report), _footer(report)]


def _banner(report: Mapping[str, Any]) -> Markup:
    """Say why the run has ended, or what it waits for. Only a failure is red."""
    outcome = report["totals"]["outcome"]
    text = report["totals"]["failure"]
    if text and outcome == "stopped":
        return tag("div", text if text.startswith(outcome) else f"stopped: {text}", class_="failure calm")
    if text:
        return tag("div", text, class_="failure")
    if not (text := report.get("progress", {}).get("waiting")):
        return Markup()
    calm = " The run goes on by itself when they are here." * (is_hosted(report) and text.startswith("waiting for"))
    return tag("div", f"{text[0].upper()}{text[1:]}.{calm}", class_="failure calm")


def _coverage(report: Mapping[str, Any]) -> list[str]:
    """Say which steps the page does not show, and which the totals do not count."""
    series = report.get("series", {})
    steps = report["steps"]
    sentences = []
    if steps and report.get("history"):
        sentences.append(
            f"The run was resumed with step {steps[0]['step'] + 1:,}. The curves of loss and throughput, and the "
            "trained tokens, include its earlier starts. The other figures begin there."
        )
    elif steps and steps[0]["step"] > 0:
        sentences.append(f"This report and its totals begin with step {steps[0]['step'] + 1:,}.")
    if missing := series.get("steps_missing"):
        ranges = [f"{a + 1:,}" if a == b else f"{a + 1:,} to {b + 1:,}" for a, b in series["missing_ranges"]]
        which = ", ".join(ranges[:MAX_RANGES]) + (" and others" if len(ranges) > MAX_RANGES else "")
        sentences.append(f"Steps that never reached this report are not in its totals, {missing:,} in all: {which}.")
    if series.get("thinned"):
        sentences.append(
            f"The charts show {len(steps):,} of {report['totals']['steps']:,} steps: the newest, and of every "
            f"{series['steps_every']:,} the first one and the peaks. The totals count all, and "
            f"{series['full_series']} has every step."
        )
    return sentences


def _every(report: Mapping[str, Any]) -> int:
    return int(report.get("series", {}).get("steps_every", 1))


def _every_with_history(report: Mapping[str, Any]) -> int:
    """Return the distance between two points up to which a curve over all starts has no gap."""
    steps = [point["step"] for point in report.get("history", ())]
    return max([_every(report), *(later - earlier for earlier, later in pairwise(steps))])


def _section(title: str, hint: str, *content: str) -> Markup:
    return tag("section", tag("h2", title), tag("p", hint, class_="hint") if hint else "", *content)


def _header(report: Mapping[str, Any]) -> Markup:
    """A run that is killed cannot say so, so the state of one that has not ended always has its time."""
    outcome = report["totals"]["outcome"]
    written = _date(report.get("written") or time_range(report)[1])
    subtitle = f"started {_date(report['started'])}, {'ended' if outcome else 'report written'} {written}"
    state = "waiting" if report.get("progress", {}).get("waiting", "").startswith("waiting") else "running"
    return page_header(report["run_id"], subtitle, report["command"], outcome or f"{state} as of {written}")


def _date(unix: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(unix))


def page_header(run_id: str, subtitle: str, detail: str, outcome: str) -> Markup:
    """Return the logo, the name of a run with two lines below it, and its state."""
    squares = [
        tag("rect", x=x * 11 + 1, y=y * 11 + 1, width=9, height=9, rx=2, class_=f"logo {stage_class(x + y)}",
            style="fill:var(--stage)")
        for x in range(3) for y in range(3)
    ]  # fmt: skip
    command = tag("div", detail, class_="sub command", title=detail)
    title = tag("div", tag("h1", run_id), tag("div", subtitle, class_="sub"), command, class_="title")
    chip = tag("span", outcome, class_=f"chip {TONES.get(outcome, 'note')}")
    return tag("header", svg(34, 34, "Tessera", *squares), title, chip)


def _legend(entries: Sequence[tuple[str, str]]) -> Markup:
    return tag("div", *(tag("span", tag("i", class_=css), name) for name, css in entries), class_="legend")


def _mesh(report: Mapping[str, Any]) -> Markup:
    steps = report["steps"]
    trained = report["totals"]["steps"]
    speed = steps[-1]["throughput"] if steps else {}
    sums = report["totals"]["boundary_bytes_by_boundary"]
    mean = {int(boundary): sent / trained for boundary, sent in sums.items()} if trained else {}
    average = report["totals"]["averaging_bytes"] / trained if trained else 0
    entries = [("activations and their gradients", "boundary-bytes")]
    entries += [(f"gradient averaging, {size(average)} per step", "averaging-bytes")] if average else []
    members = [one | {"state": look_of(one["state"], hosted=is_hosted(report))[0]} for one in report["participants"]]
    picture = tag("div", mesh_picture(members, speed, mean), class_="scroll")
    devices = Counter(one["devices"] for one in report["participants"] if one.get("devices"))
    hint = "; ".join(f"{number} on {name}" for name, number in devices.most_common(MAX_DEVICE_KINDS))
    return _section("The mesh", hint and f"Participants: {hint}.", _legend(entries), picture)


def _marks(report: Mapping[str, Any]) -> list[Mark]:
    members = [
        Mark(incident["after_step"], incident["change"], incident["sentence"])
        for incident in report["incidents"]
        if incident.get("change") and incident["after_step"] is not None
    ]
    return [*members[-MAX_MEMBER_MARKS:], *change_marks(ShownChange(**one) for one in report.get("changes", ()))]


def _loss(report: Mapping[str, Any]) -> Markup:
    history = report.get("history", [])
    training = [(step["step"] + 1, step["loss"]) for step in (*history, *report["steps"]) if step["loss"] is not None]
    held_out = [(step["step"], step["validation_loss"]) for step in history if step["validation_loss"] is not None]
    held_out += [(point["step"], point["loss"]) for point in report["validation"] if point["loss"] is not None]
    series = [
        Series("training", "loss", training, every=_every_with_history(report)),
        Series("validation", "held", held_out, dots=True),
    ]
    write = "{:.3g}".format
    precise = [s for s in series if s.points]
    marks = _marks(report)
    chart = line_chart(precise, "Loss over steps", lambda y: write(y) if y == round(y, 3) else loss(y), marks=marks)
    legend = _legend([("training", "loss"), ("validation, held-out text", "held"), *mark_legend(marks)])
    return _section(f"Loss, {loss_unit(dict(report['config']))}", "", legend, tag("div", chart, class_="chart"))


def _preference(report: Mapping[str, Any], name: str) -> Markup:
    hint, form = PREFERENCES[name]
    training = [(step["step"] + 1, step[name]) for step in report["steps"] if step.get(name) is not None]
    held_out = [(point["step"], point[name]) for point in report["validation"] if point.get(name) is not None]
    series = (
        Series("training", "loss", training, every=_every(report)),
        Series("validation", "held", held_out, dots=True),
    )
    chart = line_chart([one for one in series if one.points], f"{name.capitalize()} over steps", form.format)
    legend = _legend([("training", "loss"), ("validation, held-out pairs", "held")])
    return _section(name.capitalize(), hint, legend, tag("div", chart, class_="chart"))


def _evaluations(figures: Sequence[Figure]) -> Markup:
    head = tag("thead", tag("tr", *(tag("th", name) for name in ("step", *COLUMNS))))
    rows = [tag("tr", *(tag("td", cell) for cell in (f"{one.step:,}", *one.cells))) for one in figures[-MAX_FIGURES:]]
    hint = "Measured by tessera eval. The base model is the one that the training started from; ± is a standard error."
    return _section("Evaluations", hint, tag("div", tag("table", head, tag("tbody", *rows)), class_="figures"))


def _throughput(report: Mapping[str, Any]) -> Markup:
    points = [(step["step"] + 1, step["tokens_per_s"]) for step in report.get("history", ()) if step["tokens_per_s"]]
    points += [
        (step["step"] + 1, step["tokens"] / step["seconds"])
        for step in report["steps"]
        if step["seconds"] is not None and step["seconds"] > 0
    ]
    series = [Series("tokens/s", "speed", points, every=_every_with_history(report))] if points else []
    marks = _marks(report)
    chart = line_chart(series, "Tokens per second over steps", count, zero=True, marks=marks)
    legend = _legend([("trained tokens / duration of the step", "speed"), *mark_legend(marks)])
    return _section("Throughput, tokens/s", "", legend, tag("div", chart, class_="chart"))


def _bytes(report: Mapping[str, Any]) -> Markup:
    steps = [report["steps"][i] for i in samples([one["step"] for one in report["steps"]], _every(report))]
    stack = [(name, css, [step[f"{name}_bytes"] for step in steps]) for name, css in PURPOSES]
    chart = stacked_bars([step["step"] + 1 for step in steps], stack, "Bytes per step by purpose", size, _every(report))
    return _section("Bytes per step", "", _legend(PURPOSES), tag("div", chart, class_="chart"))


def _counted(report: Mapping[str, Any]) -> Markup:
    sums = {member["name"]: 0 for member in report["participants"]} | microbatches(report)
    stage = {member["name"]: member["stage"] for member in report["participants"]}
    most = max(sums.values(), default=0) or 1
    rows = [
        tag(
            "div",
            tag("b", public_name(name)),
            tag("div", tag("div", class_="full", style=f"width:{sums[name] / most * 100:.1f}%")),
            tag("span", f"{sums[name]:,}"),
            class_=f"tally {stage_class(stage.get(name, 0))}",
            title=f"{name}\nstage {stage.get(name, '–')}\n{sums[name]:,} microbatches counted",
        )
        for name in sorted(sums, key=lambda name: (stage.get(name, -1), name))
    ]
    hint = "Microbatches whose gradients were averaged, over all steps. Colour shows the stage."
    content = tag("div", *rows, class_="tallies") if rows else tag("p", "No data yet.", class_="empty")
    return _section("Microbatches counted", hint, content)


def _time(report: Mapping[str, Any]) -> Markup:
    bottleneck = report["bottleneck"]
    hint = f"{bottleneck['sentence']}." if bottleneck is not None else ""
    are_recent = ["recent" in one["profile"] for one in report["participants"] if one["profile"]]
    if any(are_recent):
        hint += " The bars show the steps since the participants last changed."
        if not all(are_recent):
            hint += " Pale ones show earlier steps."
    legend = _legend([(text, f"time-{name}") for name, text in ACTIVITIES.items()])
    return _section("Where the time went", hint.strip(), legend, time_bars(report["participants"]))


def _step(report: Mapping[str, Any]) -> Markup:
    schedule = report["config"].get("train", {}).get("schedule")
    title = "One step"
    hint = f"Step {report['timeline']['step'] + 1}"
    averaged = "gradients"
    if steps := report["timeline"].get("round"):
        title = "One round"
        hint = f"Steps {steps[0] + 1} to {steps[1]}"
        averaged = "weights"
    hint += f" with the schedule {schedule}" if schedule else ""
    hint += f", from the decision before it until the {averaged} are averaged."
    return _section(title, hint, _legend(LEGEND), step_timeline(report["timeline"]))


def _incidents(report: Mapping[str, Any]) -> Markup:
    incidents = report["incidents"]
    if not incidents:
        return _section("What happened", "", tag("p", "Nothing unusual.", class_="empty"))
    has_dates: bool = report["started"] // DAY_S < max(incident["began"] for incident in incidents) // DAY_S

    def when(unix: float) -> str:
        return time.strftime("%b %d, ", time.gmtime(unix)) * has_dates + moment(unix)

    rows = [
        tag(
            "tr",
            tag("td", when(incident.get("time", incident["began"]))),
            tag("td", "" if incident.get("after_step") is None else f"{incident['after_step']:,}"),
            tag("td", tag("span", GLYPHS[tone(incident)], class_=tone(incident))),
            tag("td", incident["sentence"]),
        )
        for incident in reversed(incidents[-MAX_INCIDENTS:])
    ]
    table = tag(
        "table",
        tag("thead", tag("tr", *(tag("th", name) for name in ("time (UTC)", "after step", "", "event")))),
        tag("tbody", *rows),
    )
    total = len(incidents) + report.get("series", {}).get("incidents_dropped", 0)
    shown = f"; the last {MAX_INCIDENTS} of {total}" if total > MAX_INCIDENTS else ""
    hint = f"Newest first{shown}. events.jsonl has every detail, as each participant reports it."
    return _section("What happened", hint, tag("div", table, class_="rows"))


def _details(report: Mapping[str, Any]) -> Markup:
    def block(title: str, content: str) -> Markup:
        return tag("details", tag("summary", title), tag("pre", content))

    held = "\n".join(
        f"{m['name']:<20} stage {m['stage']:<3} {count(m['parameters']):>7} parameters  {share(m['share']):>7}  "
        f"{layers(m['first_layer'], m['last_layer'], m['embedding'], m['head'])}  {m.get('devices', '')}".rstrip()
        for m in report["participants"]
    )
    blocks = [
        block("Configuration", json.dumps(_shown_settings(report["config"]), indent=2, ensure_ascii=False)),
        block("Versions", "\n".join(f"{name:<14} {value or '–'}" for name, value in report["versions"].items())),
    ]
    if report["command"]:
        blocks.insert(0, tag("details", tag("summary", "Command"), tag("pre", report["command"], class_="wrap")))
    if held:
        blocks.insert(0, block("What each participant held", held))
    return tag("section", join(blocks))


def _footer(report: Mapping[str, Any]) -> Markup:
    version = report["versions"].get("tessera") or ""
    return tag("footer", f"Tessera {version} · {report['schema']} · data: report.json")


def _shown_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out the settings of clubs in a run that has one owner. report.json has all of them."""
    mesh = config.get("mesh", {})
    is_sealed = config.get("checkpoint", {}).get("trustees")
    if mesh.get("invitation_dir") or is_sealed or config.get("layout", {}).get("reserved_stages"):
        return dict(config)
    hidden = OF_CLUBS if mesh.get("remove_voters_after_s") else (*OF_CLUBS, "remove_voters_after_s")
    shown = {name: value for name, value in config.items() if name not in hidden}
    for name, section in shown.items():
        if isinstance(section, Mapping):
            shown[name] = {key: value for key, value in section.items() if key not in hidden}
    return shown
