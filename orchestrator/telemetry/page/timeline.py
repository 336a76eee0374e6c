"""Pictures of the participants' time: their states during the run, one step, and what each spent its time on.

`html` shows three pictures from report.json: `timeline`, `step_timeline` and `time_bars`. Each has a *lane*, a
horizontal row, for every participant. Within a step, time is cut into *slices*, and a string has one character for the
state of the devices or links in each. The devices' `FF..BBU` means forward, waiting, backward and update.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from markupsafe import Markup

from actors.steps.consensus.commit_record import DeviceState, LineState
from orchestrator.telemetry.format.text import duration, flops, moment, share, shorten, size
from orchestrator.telemetry.page.charts import whole_ticks
from orchestrator.telemetry.page.templating import render, stage_class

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


@dataclass(frozen=True)
class _Mark:
    """A bar or a symbol in a lane."""

    css: str
    style: str
    tooltip: str
    glyph: str = ""


@dataclass(frozen=True)
class _TimeBar:
    name: str
    stage: int
    spent: dict[str, float]
    """The share of each activity."""
    caption: str
    tooltip: str
    is_earlier: bool


def tone(incident: Mapping[str, Any]) -> str:
    """Return how to mark an incident: `bad` for a problem, `good` for one that has passed, `note` for anything else."""
    if incident["severity"] == "info":
        return "note"
    has_passed = (incident["ended"] or 0) > incident["began"] and not incident["cut_short"]
    return "good" if has_passed else "bad"


GLYPHS = {"bad": "✕", "good": "▲", "note": "◆"}
"""Symbols, so that colour is not the only difference."""


def time_range(report: Mapping[str, Any]) -> tuple[float, float]:
    """Return the first and the last time in a report. They always differ."""
    times = [incident["began"] for incident in report["incidents"]]
    for lane in report["participants"]:
        times += [lane["first_seen"], lane["last_seen"]]
    times += [step["time"] for step in report["steps"]]
    times += [t for t in (report["ended"],) if t is not None]
    start, end = (min(times), max(times)) if times else (0.0, 1.0)
    return start, max(end, start + 1e-3)


def timeline(report: Mapping[str, Any]) -> Markup:
    """Return the lanes of a report's participants and a time axis."""
    span = time_range(report)
    names = {lane["name"] for lane in report["participants"]}
    marks: dict[str, list[Mapping[str, Any]]] = {}
    for incident in report["incidents"][-MAX_MARKS:]:
        marks.setdefault(incident["participant"] if incident["participant"] in names else "", []).append(incident)
    lanes = [("run", "", _marks(marks[""], span))] if "" in marks else []
    for lane in report["participants"]:
        bars = [_segment(lane["name"], segment, span) for segment in lane["segments"]]
        lanes.append((lane["name"], f"stage {lane['stage']}", bars + _marks(marks.get(lane["name"], []), span)))
    return render(
        "timeline.html",
        lanes=lanes,
        is_dense=len(lanes) > DENSE,
        step_ticks=_step_ticks(report["steps"], span),
        time_ticks=_even_ticks(lambda part: moment(span[0] + part * (span[1] - span[0]))),
    )


def _segment(name: str, segment: Mapping[str, Any], span: tuple[float, float]) -> _Mark:
    left = _percent(segment["start"], span)
    right = _percent(segment["end"], span)
    lasted = duration(segment["end"] - segment["start"])
    return _Mark(
        css=f"bar {stage_class(segment['stage'])} {_state_css(segment['state'])}",
        style=f"left:{left:.2f}%;width:max(3px,{right - left:.2f}%)",
        tooltip=f"{name}\nstage {segment['stage']}, {segment['state']}\nfrom {moment(segment['start'])}, for {lasted}",
    )


def _marks(incidents: Sequence[Mapping[str, Any]], span: tuple[float, float]) -> list[_Mark]:
    if len(incidents) > MAX_LANE_MARKS:
        # Divide the lane into MAX_LANE_MARKS cells, and keep the last incident of each tone in each cell.
        places = {
            (tone(incident), _percent(_time_of(incident), span) * MAX_LANE_MARKS // 100): incident
            for incident in incidents
        }
        incidents = list(places.values())
    return [_mark(incident, span) for incident in incidents]


def _mark(incident: Mapping[str, Any], span: tuple[float, float]) -> _Mark:
    look = tone(incident)
    step = "" if incident.get("after_step") is None else f", after step {incident['after_step']:,}"
    return _Mark(
        glyph=GLYPHS[look],
        css=f"event {look}",
        style=f"left:{_percent(_time_of(incident), span):.2f}%",
        tooltip=f"{moment(_time_of(incident))}{step}\n{shorten(incident['sentence'], 300)}",
    )


def _time_of(incident: Mapping[str, Any]) -> float:
    """Return the moment that the table of incidents has, too."""
    return float(incident.get("time", incident["began"]))


def _even_ticks(write: Callable[[float], str]) -> list[tuple[float, str]]:
    """Return the places, in percent, and the texts of an axis. `write` returns the text at a fraction of its length."""
    return [(part * 100, write(part)) for part in (0, 0.25, 0.5, 0.75, 1)]


def _step_ticks(steps: Sequence[Mapping[str, Any]], span: tuple[float, float]) -> list[tuple[float, str]]:
    """Return ticks that have steps at the times of their commits, so that lanes and charts can be compared."""
    if not steps:
        return []
    ticks = []
    last_place = -MIN_TICK_GAP
    for wanted in whole_ticks(steps[0]["step"] + 1, steps[-1]["step"] + 1, wanted=8):
        step = next(step for step in steps if step["step"] + 1 >= wanted)  # a long run has only some of its steps
        if (place := _percent(step["time"], span)) >= last_place + MIN_TICK_GAP:
            committed = step["round"][1] if step.get("round") else step["step"] + 1
            ticks.append((place, f"{committed:,}"))
            last_place = place
    return ticks


def _percent(moment: float, span: tuple[float, float]) -> float:
    start, end = span
    return min(max((moment - start) / (end - start), 0.0), 1.0) * 100


def _state_css(state: str) -> str:
    return {"joining": "joining", "dead": "dead", "left": "dead"}.get(state, "active")


def step_timeline(timeline: Mapping[str, Any]) -> Markup:
    """Draw `timeline` of report.json: a lane for each participant, and a time axis."""
    lanes = timeline["participants"]
    seconds = max(lane["slice_s"] * len(lane["devices"]) for lane in lanes) or 1.0
    ticks = _even_ticks(lambda part: duration(seconds * part) if part else "0")
    return render("step.html", lanes=[_step_lane(lane) for lane in lanes], seconds=seconds, ticks=ticks)


def _step_lane(lane: Mapping[str, Any]) -> tuple[Mapping[str, Any], str, list[tuple[str, str]]]:
    """Return a participant with a summary of its step, and the outline and the CSS class of each of its states."""
    devices = lane["devices"]
    links = lane["links"]
    sending = LineState.SENDING + LineState.BOTH
    receiving = LineState.RECEIVING + LineState.BOTH
    bars = [(_outline(devices, state, top=4, height=12), css) for state, (_, css) in DEVICES.items()]
    bars.append((_outline(links, sending, top=0, height=3), SENDING[1]))
    bars.append((_outline(links, receiving, top=17, height=3), RECEIVING[1]))
    summary = (
        f"{lane['name']}\ncomputes {_share(devices, ''.join(COMPUTING))} of the time\n"
        f"sends {_share(links, sending)}, receives {_share(links, receiving)}"
    )
    return lane, summary, bars


def _outline(slices: str, states: str, top: int, height: int) -> str:
    """Return an SVG path with a rectangle for each run of slices in these states."""
    runs = [run.span() for run in re.finditer(f"[{states}]+", slices)]
    return "".join(f"M{begin} {top}H{end}v{height}H{begin}z" for begin, end in runs)


def _share(slices: str, states: str) -> str:
    return share(sum(map(slices.count, states)) / max(1, len(slices)))


def time_bars(participants: Sequence[Mapping[str, Any]]) -> Markup:
    """Draw participants (entries of report.json), ordered by stage, that have a profile."""
    measured = [member for member in participants if member["profile"] is not None]
    has_changed = any("recent" in member["profile"] for member in measured)
    rows = [_row(member, is_earlier=has_changed and "recent" not in member["profile"]) for member in measured]
    return render("time_bars.html", rows=rows)


def _row(participant: Mapping[str, Any], *, is_earlier: bool) -> _TimeBar:
    profile = participant["profile"].get("recent", participant["profile"])
    name = participant["name"]
    stage = participant["stage"]
    spent = {activity: part for activity, part in profile["time"].items() if part > 0}
    speed = flops(profile["flops_per_s"])
    memory = size(participant["profile"]["peak_memory_bytes"])
    used = f"{share(profile['mfu'])} of the device's peak (MFU)" if profile["mfu"] is not None else ""
    lines = [f"{name}, stage {stage}", *(f"{share(part)} {ACTIVITIES[activity]}" for activity, part in spent.items())]
    tooltip = "\n".join([*lines, speed, used, f"{memory} of memory at most"])
    return _TimeBar(name, stage, spent, f"{speed}, {memory}", tooltip, is_earlier)
