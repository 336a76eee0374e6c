"""Pictures of the participants' time: their states during the run, one step, and what each spent its time on."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from actors.steps.consensus.commit_record import DeviceState, LineState
from actors.steps.consensus.contributors import public_name
from orchestrator.telemetry.format.text import duration, flops, moment, share, shorten, size
from orchestrator.telemetry.page.charts import whole_ticks
from orchestrator.telemetry.page.markup import Markup, tag
from orchestrator.telemetry.page.mesh_picture import stage_class

MAX_MARKS = 400
MAX_LANE_MARKS = 25
"""More marks of one kind would hide their lane, so those that are close together become one."""
MIN_TICK_GAP = 8.0
"""The least distance between two labels of steps, in percent of a lane."""
DENSE = 20
"""With more lanes than this, they are drawn closer together."""
COMPUTING = {
    DeviceState.FORWARD: ("forward", "time-forward"),
    DeviceState.BACKWARD: ("backward", "time-backward"),
    DeviceState.WEIGHTS: ("weight gradients", "time-codec"),
    DeviceState.UPDATE: ("update, export", "time-optimizer"),
}
DEVICES = {**COMPUTING, DeviceState.AVERAGING: ("waiting for the average", "time-peers")}
"""State -> what people read, and its CSS class."""
SENDING = ("sending (line above)", "time-link")
RECEIVING = ("receiving (line below)", "time-other")
LEGEND = (*DEVICES.values(), ("waiting", "time-idle"), SENDING, RECEIVING)
ACTIVITIES = {
    "forward": "forward",
    "backward": "backward",
    "optimizer": "optimizer",
    "codec": "codec",
    "other": "exports, hashes, snapshots",
    "link": "waiting for a link",
    "peers": "waiting for averaging and agreement",
    "idle": "no microbatch",
}
"""Names in `profile.time` of report.json -> what people read. The CSS classes are `time-` and the name."""


def tone(incident: Mapping[str, Any]) -> str:
    """Return how to mark an incident: `bad` for a problem, `good` for one that has passed, `note` for anything else."""
    if incident["severity"] == "info":
        return "note"
    return "good" if (incident["ended"] or 0) > incident["began"] else "bad"


GLYPHS = {"bad": "✕", "good": "▲", "note": "◆"}
"""Symbols, so that colour is not the only difference."""


def time_range(report: Mapping[str, Any]) -> tuple[float, float]:
    """Return the first and the last time in a report. They always differ."""
    times = [incident["began"] for incident in report["incidents"]]
    for lane in report["participants"]:
        times += [lane["first_seen"], lane["last_seen"]]
    times += [step["time"] for step in report["steps"]]
    times += [t for t in (report.get("ended"),) if t is not None]
    start, end = (min(times), max(times)) if times else (0.0, 1.0)
    return start, max(end, start + 1e-3)


def timeline(report: Mapping[str, Any]) -> Markup:
    """Return the lanes of a report's participants and a time axis."""
    if not report["participants"]:
        return tag("p", "No participants.", class_="empty")
    span = time_range(report)
    names = {lane["name"] for lane in report["participants"]}
    marks: dict[str, list[Mapping[str, Any]]] = {}
    for incident in report["incidents"][-MAX_MARKS:]:
        marks.setdefault(incident["participant"] if incident["participant"] in names else "", []).append(incident)
    rows = [_lane(lane, span, marks.get(lane["name"], [])) for lane in report["participants"]]
    if "" in marks:
        rows.insert(0, lane_row("run", "", _marks(marks[""], span)))
    axes = (
        _step_axis(report["steps"], span),
        _axis("time (UTC)", lambda part: moment(span[0] + part * (span[1] - span[0]))),
    )
    return tag("div", *rows, *axes, class_="lanes dense" if len(rows) > DENSE else "lanes")


def _lane(lane: Mapping[str, Any], span: tuple[float, float], incidents: Sequence[Mapping[str, Any]]) -> Markup:
    bars = []
    for segment in lane["segments"]:
        left = _percent(segment["start"], span)
        right = _percent(segment["end"], span)
        lasted = duration(segment["end"] - segment["start"])
        bars.append(
            tag(
                "i",
                class_=f"bar {stage_class(segment['stage'])} {_state_css(segment['state'])}",
                style=f"left:{left:.2f}%;width:max(3px,{right - left:.2f}%)",
                title=f"{lane['name']}\nstage {segment['stage']}, {segment['state']}\n"
                f"from {moment(segment['start'])}, for {lasted}",
            )
        )
    return lane_row(lane["name"], f"stage {lane['stage']}", [*bars, *_marks(incidents, span)])


def lane_row(name: str, note: str, content: Sequence[str]) -> Markup:
    """Return a lane with its label."""
    label = tag("div", tag("b", shorten(public_name(name), 24)), tag("span", note), class_="who", title=name)
    return tag("div", label, tag("div", *content, class_="track"), class_="lane")


def _marks(incidents: Sequence[Mapping[str, Any]], span: tuple[float, float]) -> list[Markup]:
    if len(incidents) > MAX_LANE_MARKS:
        places = {(tone(one), _percent(_time_of(one), span) * MAX_LANE_MARKS // 100): one for one in incidents}
        incidents = list(places.values())
    return [_mark(incident, span) for incident in incidents]


def _mark(incident: Mapping[str, Any], span: tuple[float, float]) -> Markup:
    look = tone(incident)
    step = "" if incident.get("after_step") is None else f", after step {incident['after_step']:,}"
    return tag(
        "i",
        GLYPHS[look],
        class_=f"event {look}",
        style=f"left:{_percent(_time_of(incident), span):.2f}%",
        title=f"{moment(_time_of(incident))}{step}\n{shorten(incident['sentence'], 300)}",
    )


def _time_of(incident: Mapping[str, Any]) -> float:
    """Return the moment that the table of incidents has, too."""
    return float(incident.get("time", incident["began"]))


def _axis(label: str, write: Callable[[float], str]) -> Markup:
    """Return an axis below lanes. `write` returns the text at a fraction of their length."""
    ticks = [tag("span", write(part), style=f"left:{part * 100:g}%") for part in (0, 0.25, 0.5, 0.75, 1)]
    return tag("div", tag("div", label, class_="who"), tag("div", *ticks, class_="scale"), class_="lane axis")


def _step_axis(steps: Sequence[Mapping[str, Any]], span: tuple[float, float]) -> Markup:
    """Return an axis that has steps at the times of their commits, so that lanes and charts can be compared."""
    if not steps:
        return Markup()
    ticks = []
    last_place = -MIN_TICK_GAP
    for wanted in whole_ticks(steps[0]["step"] + 1, steps[-1]["step"] + 1, wanted=8):
        step = next(step for step in steps if step["step"] + 1 >= wanted)  # a long run has only some of its steps
        if (place := _percent(step["time"], span)) >= last_place + MIN_TICK_GAP:
            committed = step["round"][1] if step.get("round") else step["step"] + 1
            ticks.append(tag("span", f"{committed:,}", style=f"left:{place:.2f}%"))
            last_place = place
    return tag("div", tag("div", "step", class_="who"), tag("div", *ticks, class_="scale steps"), class_="lane axis")


def _percent(moment: float, span: tuple[float, float]) -> float:
    start, end = span
    return min(max((moment - start) / (end - start), 0.0), 1.0) * 100


def _state_css(state: str) -> str:
    return {"joining": "joining", "dead": "dead", "left": "dead"}.get(state, "active")


def step_timeline(timeline: Mapping[str, Any]) -> Markup:
    """Draw `timeline` of report.json: a lane for each participant, and a time axis."""
    lanes = timeline["participants"]
    seconds = max(lane["slice_s"] * len(lane["devices"]) for lane in lanes) or 1.0
    rows = [lane_row(lane["name"], f"stage {lane['stage']}", [_picture(lane, seconds)]) for lane in lanes]
    axis = _axis("", lambda part: duration(seconds * part) if part else "0")
    return tag("div", *rows, axis, class_="lanes step")


def _picture(lane: Mapping[str, Any], seconds: float) -> Markup:
    """Return an image whose unit of width is a slice."""
    devices = lane["devices"]
    links = lane["links"]
    sending = LineState.SENDING + LineState.BOTH
    receiving = LineState.RECEIVING + LineState.BOTH
    bars = [_bars(devices, state, css, top=4, height=12) for state, (_, css) in DEVICES.items()]
    bars += [
        _bars(links, sending, SENDING[1], top=0, height=3),
        _bars(links, receiving, RECEIVING[1], top=17, height=3),
    ]
    summary = (
        f"{lane['name']}\ncomputes {_share(devices, ''.join(COMPUTING))} of the time\n"
        f"sends {_share(links, sending)}, receives {_share(links, receiving)}"
    )
    background = tag("rect", y=4, width=len(devices), height=12, class_="fill time-idle")
    box = f"0 0 {seconds / lane['slice_s']:g} 20"
    picture = tag("svg", background, *bars, viewBox=box, preserveAspectRatio="none", role="img", aria_label=summary)
    return tag("div", picture, title=summary)


def _bars(slices: str, states: str, css: str, top: int, height: int) -> Markup:
    """Return one path with a rectangle for each run of slices in these states."""
    runs = [(run.start(), run.end()) for run in re.finditer(f"[{states}]+", slices)]
    outline = "".join(f"M{begin} {top}H{end}v{height}H{begin}z" for begin, end in runs)
    return tag("path", d=outline, class_=f"fill {css}") if runs else Markup()


def _share(slices: str, states: str) -> str:
    return share(sum(map(slices.count, states)) / max(1, len(slices)))


def time_bars(participants: Sequence[Mapping[str, Any]]) -> Markup:
    """Draw participants (entries of report.json), ordered by stage, that have a profile."""
    measured = [one for one in participants if one["profile"] is not None]
    has_changed = any("recent" in one["profile"] for one in measured)
    rows = [_row(one, is_earlier=has_changed and "recent" not in one["profile"]) for one in measured]
    return tag("div", *rows, class_="tallies times") if rows else tag("p", "No data yet.", class_="empty")


def _row(participant: Mapping[str, Any], *, is_earlier: bool) -> Markup:
    profile = participant["profile"].get("recent", participant["profile"])
    name = participant["name"]
    stage = participant["stage"]
    spent = {activity: part for activity, part in profile["time"].items() if part > 0}
    parts = [tag("i", class_=f"time-{activity}", style=f"width:{part * 100:.2f}%") for activity, part in spent.items()]
    speed = flops(profile["flops_per_s"])
    memory = size(participant["profile"]["peak_memory_bytes"])
    used = f"{share(profile['mfu'])} of the device's peak (MFU)" if profile["mfu"] is not None else ""
    lines = [f"{name}, stage {stage}", *(f"{share(part)} {ACTIVITIES[activity]}" for activity, part in spent.items())]
    return tag(
        "div",
        tag("b", public_name(name)),
        tag("div", *parts, class_="spent"),
        tag("span", f"{speed}, {memory}"),
        class_=f"tally {stage_class(stage)}{' earlier' if is_earlier else ''}",
        title="\n".join([*lines, speed, used, f"{memory} of memory at most"]),
    )
