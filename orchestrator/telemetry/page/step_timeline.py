"""One step as a picture: when each participant computed, sent, received and waited."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from actors.steps.consensus.commit_record import DeviceState, LineState
from orchestrator.telemetry.format.text import share
from orchestrator.telemetry.page.markup import Markup, tag
from orchestrator.telemetry.page.timeline import lane_row, time_axis

COMPUTING = {
    DeviceState.FORWARD: ("forward", "time-forward"),
    DeviceState.BACKWARD: ("backward", "time-backward"),
    DeviceState.WEIGHTS: ("weight gradients", "time-codec"),
    DeviceState.UPDATE: ("update, export", "time-optimizer"),
}
DEVICES = {**COMPUTING, DeviceState.AVERAGING: ("waiting for the average", "time-peers")}
"""State -> what people read, and its CSS class."""
SENDING, RECEIVING = ("sending (line above)", "time-link"), ("receiving (line below)", "time-other")
LEGEND = (*DEVICES.values(), ("waiting", "time-idle"), SENDING, RECEIVING)


def step_timeline(timeline: Mapping[str, Any]) -> Markup:
    """Draw `timeline` of report.json: a lane for each participant, and a time axis."""
    lanes = timeline["participants"]
    seconds = max(lane["slice_s"] * len(lane["devices"]) for lane in lanes) or 1.0
    rows = [lane_row(lane["name"], f"stage {lane['stage']}", [_picture(lane, seconds)]) for lane in lanes]
    return tag("div", *rows, time_axis(seconds), class_="lanes step")


def _picture(lane: Mapping[str, Any], seconds: float) -> Markup:
    """Return an image whose unit of width is a slice."""
    devices, links = lane["devices"], lane["links"]
    sending, receiving = LineState.SENDING + LineState.BOTH, LineState.RECEIVING + LineState.BOTH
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
