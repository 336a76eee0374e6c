"""`report.html`: the report as one self-contained page. This module computes what `templates/report.html` shows.

`Report.write` and the live page call `render_page` with the content of report.json. Each helper below builds one
section of the page from that content. Steps count from 0 in report.json, and from 1 on the page.
"""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import batched, chain, pairwise
from statistics import fmean
from typing import Any

from markupsafe import Markup

from actors.run_events.errors import traceback_behind
from orchestrator.environment.output.evaluations import COLUMNS, Figure
from orchestrator.migrations.reports import completed_report
from orchestrator.telemetry.format.changes import ShownChange
from orchestrator.telemetry.format.style import style_of
from orchestrator.telemetry.format.text import count, layers, loss, loss_unit, moment, share, size
from orchestrator.telemetry.incidents.absence_style import absences_under
from orchestrator.telemetry.page.charts import (
    Mark,
    Series,
    change_marks,
    line_chart,
    mark_legend,
    samples,
    stacked_bars,
)
from orchestrator.telemetry.page.mesh_picture import mesh_picture, of_newest_layout
from orchestrator.telemetry.page.templating import render
from orchestrator.telemetry.page.tiles import microbatches, tile_rows, trains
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
from sharding.plan.named_sums import EXPERT_LOAD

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


@dataclass(frozen=True)
class _Banner:
    text: str
    is_failure: bool = False
    traceback: str = ""


@dataclass(frozen=True)
class _Section:
    """A section of the page that consists of one picture."""

    title: str
    hint: str
    legend: Sequence[tuple[str, str]]
    """The name and the CSS class of each colour."""
    picture: Markup


@dataclass(frozen=True)
class _Tally:
    name: str
    stage: int | None
    microbatches: int
    percent: float
    """The length of its bar."""
    tooltip: str


def render_page(report: Mapping[str, Any], *, is_live: bool = False, panel: str = "", panel_script: str = "") -> str:
    """Return the page of a report.

    Args:
        report: the content of report.json.
        is_live: whether the page fetches its newest version every few seconds.
        panel: trusted HTML to show below the key figures.
        panel_script: its trusted script.
    """
    report = completed_report(report)
    participants = report["participants"]
    has_traffic = trains(report) and (participants or any(report["totals"]["boundary_bytes_by_boundary"].values()))
    timings = []
    if any(participant["profile"] for participant in participants):
        timings.append(_time(report))
    if report["timeline"] is not None:
        timings.append(_step(report))
    page = render(
        "report.html",
        **_header(report),
        report=report,
        is_live=is_live,
        panel=Markup(panel),
        panel_script=Markup(panel_script),
        banner=_banner(report),
        tile_rows=tile_rows(report),
        coverage=_coverage(report),
        evaluations=[Figure(**figure) for figure in report["evaluations"][-MAX_FIGURES:]],
        evaluation_columns=COLUMNS,
        mesh=_mesh(report) if participants else None,
        curves=_curves(report),
        traffic=_bytes(report) if has_traffic else None,
        tallies=_counted(report) if has_traffic else [],
        timings=timings,
        timeline=timeline(report) if participants else None,
        incidents=_incidents(report),
        incidents_hint=_incidents_hint(report),
        glyphs=GLYPHS,
        holdings="\n".join(map(_holding, participants)),
        settings=json.dumps(_shown_settings(report["config"]), indent=2, ensure_ascii=False),
        versions="\n".join(f"{name:<14} {value or '–'}" for name, value in report["versions"].items()),
    )
    return str(page)


def _curves(report: Mapping[str, Any]) -> list[tuple[_Section, ...]]:
    """Return the charts over steps, in pairs that stand side by side."""
    if not trains(report):
        return []
    sections = [_loss(report), _throughput(report)]
    if report["config"].get("train", {}).get("objective") == "dpo":
        sections += [_preference(report, "margin"), _preference(report, "accuracy")]
    return list(batched([*sections, *_metrics(report)], 2, strict=False))


def _metrics(report: Mapping[str, Any]) -> list[_Section]:
    """Return the charts of the experts' loads, and one for each auxiliary loss and reported value."""
    points: defaultdict[str, list[tuple[int, float]]] = defaultdict(list)
    for step in report["steps"]:
        for name, value in step.get("metrics", {}).items():
            points[name].append((step["step"] + 1, value))
    loads = {name.removeprefix(EXPERT_LOAD): points.pop(name) for name in list(points) if name.startswith(EXPERT_LOAD)}
    sections = _expert_loads(loads, _every(report)) if loads else []
    for name, own in points.items():
        chart = line_chart([Series(name, "loss", own, every=_every(report))], f"{name} over steps", "{:.3g}".format)
        sections.append(_Section(name, "", [], chart))
    return sections


def _expert_loads(layers: Mapping[str, Sequence[tuple[int, float]]], every: int) -> list[_Section]:
    """Return the busiest expert's load over steps, and that of each layer in the newest step."""
    steps: defaultdict[int, list[float]] = defaultdict(list)
    for step, load in chain.from_iterable(layers.values()):
        steps[step].append(load)
    series = [
        Series("worst layer", "loss", [(step, max(loads)) for step, loads in sorted(steps.items())], every=every),
        Series(
            "mean of the layers", "held", [(step, fmean(loads)) for step, loads in sorted(steps.items())], every=every
        ),
    ]
    newest = Series(
        "busiest expert", "loss", [(int(layer), loads[-1][1]) for layer, loads in layers.items()], dots=True
    )
    over_steps = line_chart(series, "Load of the busiest expert over steps", "{:.2f}".format)
    over_layers = line_chart(
        [newest], "Load of the busiest expert over layers", "{:.2f}".format, zero=True, unit="layer"
    )
    hint = "The tokens of a layer's busiest expert over the mean. 1 is an even load."
    return [
        _Section("Load of the experts", hint, [(curve.name, curve.css) for curve in series], over_steps),
        _Section("Load by layer", "The same for each layer, in the newest step.", [], over_layers),
    ]


def _banner(report: Mapping[str, Any]) -> _Banner | None:
    """Say why the run has ended, or what it waits for. Only a failure is red."""
    outcome = report["totals"]["outcome"]
    text = report["totals"]["failure"]
    if text and outcome == "stopped":
        return _Banner(text if text.startswith(outcome) else f"stopped: {text}")
    if text:
        return _Banner(text, is_failure=True, traceback=traceback_behind(text, report["events"]))
    if not (text := report["progress"]["waiting"]):
        return None
    note = absences_under(report["config"]).wait_note if text.startswith("waiting for") else ""
    return _Banner(f"{text[0].upper()}{text[1:]}. {note}".rstrip())


def _coverage(report: Mapping[str, Any]) -> list[str]:
    """Say which steps the page does not show, and which the totals do not count."""
    series = report["series"]
    steps = report["steps"]
    sentences = []
    if steps and report["history"]:
        sentences.append(
            f"The run was resumed with step {steps[0]['step'] + 1:,}. The curves of loss and throughput, and the "
            "trained tokens, include its earlier starts. The other figures begin there."
        )
    elif steps and steps[0]["step"] > 0:
        sentences.append(f"This report and its totals begin with step {steps[0]['step'] + 1:,}.")
    if missing := series["steps_missing"]:
        ranges = [f"{a + 1:,}" if a == b else f"{a + 1:,} to {b + 1:,}" for a, b in series["missing_ranges"]]
        which = ", ".join(ranges[:MAX_RANGES]) + (" and others" if len(ranges) > MAX_RANGES else "")
        sentences.append(f"Steps that never reached this report are not in its totals, {missing:,} in all: {which}.")
    if series["thinned"]:
        sentences.append(
            f"The charts show {len(steps):,} of {report['totals']['steps']:,} steps: the newest, and of every "
            f"{series['steps_every']:,} the first one and the peaks. The totals count all, and "
            f"{series['full_series']} has every step."
        )
    return sentences


def _every(report: Mapping[str, Any]) -> int:
    """Return the width of the intervals to which a long run's steps are thinned; 1 if the report has all."""
    return int(report["series"]["steps_every"])


def _every_with_history(report: Mapping[str, Any]) -> int:
    """Return the distance between two points up to which a curve over all starts has no gap."""
    steps = [point["step"] for point in report["history"]]
    return max([_every(report), *(later - earlier for earlier, later in pairwise(steps))])


def _header(report: Mapping[str, Any]) -> dict[str, str]:
    """Return the texts of the header.

    A killed run cannot update its report, so the state of a run that has not ended says when it was written.
    """
    outcome = report["totals"]["outcome"]
    written = _date(report["written"] or time_range(report)[1])
    subtitle = f"started {_date(report['started'])}, {'ended' if outcome else 'report written'} {written}"
    state = "waiting" if report["progress"]["waiting"].startswith("waiting") else "running"
    return {
        "run_id": report["run_id"],
        "subtitle": subtitle,
        "detail": report["command"],
        "state": outcome or f"{state} as of {written}",
    }


def _date(unix: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(unix))


def _mesh(report: Mapping[str, Any]) -> _Section:
    steps = report["steps"]
    trained = report["totals"]["steps"]
    speed = steps[-1]["throughput"] if steps else {}
    sums = report["totals"]["boundary_bytes_by_boundary"]
    mean = {int(boundary): sent / trained for boundary, sent in sums.items()} if trained else {}
    average = report["totals"]["averaging_bytes"] / trained if trained else 0
    entries = [("activations and their gradients", "boundary-bytes")]
    entries += [(f"gradient averaging, {size(average)} per step", "averaging-bytes")] if average else []
    current = of_newest_layout(report["participants"])
    if len(current) < len(report["participants"]):  # the sums are of boundaries that have moved
        mean = {}
    absences = absences_under(report["config"])
    members = [{**member, "state": absences.look_of(member["state"])[0]} for member in current]
    picture = mesh_picture(members, speed, mean)
    devices = Counter(member["devices"] for member in report["participants"] if member.get("devices"))
    hint = "; ".join(f"{number} on {name}" for name, number in devices.most_common(MAX_DEVICE_KINDS))
    return _Section("The mesh", hint and f"Participants: {hint}.", entries, picture)


def _marks(report: Mapping[str, Any]) -> list[Mark]:
    members = [
        Mark(incident["after_step"], incident["change"], incident["sentence"])
        for incident in report["incidents"]
        if incident.get("change") and incident["after_step"] is not None
    ]
    return [*members[-MAX_MEMBER_MARKS:], *change_marks(ShownChange(**change) for change in report["changes"])]


def _loss(report: Mapping[str, Any]) -> _Section:
    history = report["history"]
    training = [(step["step"] + 1, step["loss"]) for step in (*history, *report["steps"]) if step["loss"] is not None]
    held_out = [(step["step"], step["validation_loss"]) for step in history if step["validation_loss"] is not None]
    held_out += [(point["step"], point["loss"]) for point in report["validation"] if point["loss"] is not None]
    series = [
        Series("training", "loss", training, every=_every_with_history(report)),
        Series("validation", "held", held_out, dots=True),
    ]
    write = "{:.3g}".format
    with_points = [s for s in series if s.points]
    marks = _marks(report)
    chart = line_chart(with_points, "Loss over steps", lambda y: write(y) if y == round(y, 3) else loss(y), marks=marks)
    legend = [("training", "loss"), ("validation, held-out text", "held"), *mark_legend(marks)]
    return _Section(f"Loss, {loss_unit(dict(report['config']))}", "", legend, chart)


def _preference(report: Mapping[str, Any], name: str) -> _Section:
    hint, form = PREFERENCES[name]
    training = [(step["step"] + 1, step[name]) for step in report["steps"] if step.get(name) is not None]
    held_out = [(point["step"], point[name]) for point in report["validation"] if point.get(name) is not None]
    series = (
        Series("training", "loss", training, every=_every(report)),
        Series("validation", "held", held_out, dots=True),
    )
    chart = line_chart([curve for curve in series if curve.points], f"{name.capitalize()} over steps", form.format)
    legend = [("training", "loss"), ("validation, held-out pairs", "held")]
    return _Section(name.capitalize(), hint, legend, chart)


def _throughput(report: Mapping[str, Any]) -> _Section:
    points = [(step["step"] + 1, step["tokens_per_s"]) for step in report["history"] if step["tokens_per_s"]]
    points += [
        (step["step"] + 1, step["tokens"] / step["seconds"])
        for step in report["steps"]
        if step["seconds"] is not None and step["seconds"] > 0
    ]
    series = [Series("tokens/s", "speed", points, every=_every_with_history(report))] if points else []
    marks = _marks(report)
    chart = line_chart(series, "Tokens per second over steps", count, zero=True, marks=marks)
    legend = [("trained tokens / duration of the step", "speed"), *mark_legend(marks)]
    return _Section("Throughput, tokens/s", "", legend, chart)


def _bytes(report: Mapping[str, Any]) -> _Section:
    steps = [report["steps"][i] for i in samples([step["step"] for step in report["steps"]], _every(report))]
    stack = [(name, css, [step[f"{name}_bytes"] for step in steps]) for name, css in PURPOSES]
    chart = stacked_bars([step["step"] + 1 for step in steps], stack, "Bytes per step by purpose", size, _every(report))
    return _Section("Bytes per step", "", PURPOSES, chart)


def _counted(report: Mapping[str, Any]) -> list[_Tally]:
    """Return a bar for each participant, with the number of microbatches that it has counted."""
    sums = {member["name"]: 0 for member in report["participants"]} | microbatches(report)
    stage = {member["name"]: member["stage"] for member in report["participants"]}
    most = max(sums.values(), default=0) or 1
    tallies = []
    for name in sorted(sums, key=lambda name: (stage.get(name, -1), name)):
        tooltip = f"{name}\nstage {stage.get(name, '–')}\n{sums[name]:,} microbatches counted"
        tallies.append(_Tally(name, stage.get(name), sums[name], sums[name] / most * 100, tooltip))
    return tallies


def _time(report: Mapping[str, Any]) -> _Section:
    bottleneck = report["bottleneck"]
    hint = f"{bottleneck['sentence']}." if bottleneck is not None else ""
    are_recent = ["recent" in member["profile"] for member in report["participants"] if member["profile"]]
    if any(are_recent):
        hint += " The bars show the steps since the participants last changed."
        if not all(are_recent):
            hint += " Pale ones show earlier steps."
    legend = [(text, f"time-{name}") for name, text in ACTIVITIES.items()]
    return _Section("Where the time went", hint.strip(), legend, time_bars(report["participants"]))


def _step(report: Mapping[str, Any]) -> _Section:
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
    return _Section(title, hint, LEGEND, step_timeline(report["timeline"]))


def _incidents(report: Mapping[str, Any]) -> list[tuple[str, str, str, str, str]]:
    """Return the time, step, tone, sentence and traceback of the newest incidents."""
    incidents = report["incidents"]
    has_dates = any(incident["began"] // DAY_S > report["started"] // DAY_S for incident in incidents)
    rows = []
    for incident in reversed(incidents[-MAX_INCIDENTS:]):
        unix = incident.get("time", incident["began"])
        date = time.strftime("%b %d, ", time.gmtime(unix)) if has_dates else ""
        step = "" if incident.get("after_step") is None else f"{incident['after_step']:,}"
        rows.append((date + moment(unix), step, tone(incident), incident["sentence"], incident.get("traceback", "")))
    return rows


def _incidents_hint(report: Mapping[str, Any]) -> str:
    if not report["incidents"]:
        return ""
    total = len(report["incidents"]) + report["series"]["incidents_dropped"]
    shown = f"; the last {MAX_INCIDENTS} of {total}" if total > MAX_INCIDENTS else ""
    return f"Newest first{shown}. events.jsonl has every detail, as each participant reports it."


def _holding(member: Mapping[str, Any]) -> str:
    """Return a line that says which part of the model a participant held."""
    held = layers(member["first_layer"], member["last_layer"], member["embedding"], member["head"])
    return (
        f"{member['name']:<20} stage {member['stage']:<3} {count(member['parameters']):>7} parameters  "
        f"{share(member['share']):>7}  {held}  {member.get('devices', '')}"
    ).rstrip()


def _shown_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out the settings of clubs in a run that has one owner. report.json has all of them."""
    mesh = config.get("mesh", {})
    is_sealed = config.get("checkpoint", {}).get("trustees")
    if mesh.get("invitation_dir") or is_sealed or style_of(config).shows_all_settings:
        return dict(config)
    hidden = OF_CLUBS if mesh.get("remove_voters_after_s") else (*OF_CLUBS, "remove_voters_after_s")
    shown = {name: value for name, value in config.items() if name not in hidden}
    for name, section in shown.items():
        if isinstance(section, Mapping):
            shown[name] = {key: value for key, value in section.items() if key not in hidden}
    return shown
