"""A picture of the mesh: stages as columns, participants as boxes, traffic as lines between them.

`html` calls `mesh_picture`, which computes the SVG coordinates that `templates/mesh.html` draws. Stages that do not fit
side by side wrap into further rows, called *bands*. A *node* here is the box of one participant.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from markupsafe import Markup

from orchestrator.telemetry.format.text import count, layers, share, size, split
from orchestrator.telemetry.page.templating import render, stage_class

NODE_W = 128.0
NODE_H = 46.0
GAP_Y = 14.0
GAP_X = 12.0
BETWEEN = 140.0
"""Width between two stages, where the boundary's label sits."""
HEAD = 50.0
MARGIN = 24.0
BELOW = 28.0
MAX_WIDTH = 1480.0
ROWS = 8
"""Boxes in one column of a stage."""


Stages = dict[int, list[Mapping[str, Any]]]


@dataclass(frozen=True)
class _Node:
    name: str
    corner: tuple[float, float]
    css: str
    caption: str
    tooltip: str


@dataclass(frozen=True)
class _Stage:
    number: int
    layers: str
    centre: float
    averaging: list[tuple[float, float, float]]
    """The x, the top and the bottom of each link between two replicas."""
    nodes: list[_Node]


@dataclass(frozen=True)
class _Boundary:
    number: int
    centre: tuple[float, float]
    curves: list[str]
    traffic: str
    tooltip: str


@dataclass(frozen=True)
class _Band:
    """One row of stages."""

    stages: list[_Stage]
    boundaries: list[_Boundary]
    exits: list[str]
    """The curves that lead out of the picture, towards the next row."""
    width: float
    height: float


def mesh_picture(
    participants: Sequence[Mapping[str, Any]], speed: Mapping[str, float], boundaries: Mapping[int, float]
) -> Markup:
    """Draw at least one participant of report.json, with tokens/s and the mean bytes per step over each boundary."""
    stages: Stages = defaultdict(list)
    for participant in participants:
        stages[participant["stage"]].append(participant)
    bands = []
    bottom = -BELOW
    for row in _rows(stages):
        band = _band(row, stages, speed, boundaries)
        bands.append((bottom + BELOW, band))
        bottom += BELOW + band.height
    width = max(band.width for _, band in bands)
    return render("mesh.html", bands=bands, width=width, height=bottom, NODE_W=NODE_W, NODE_H=NODE_H)


def of_newest_layout(participants: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Leave out the participants of report.json whose stages the run no longer has, after a change of layout."""
    by_age = sorted(participants, key=lambda member: (member.get("state") == "active", member.get("first_seen", 0.0)))
    newest = {member["stage"]: member for member in by_age}
    last_stage = min((stage for stage, member in newest.items() if member["head"]), default=math.inf)
    cut = {
        (stage, member["first_layer"], member["last_layer"]) for stage, member in newest.items() if stage <= last_stage
    }
    return [member for member in participants if (member["stage"], member["first_layer"], member["last_layer"]) in cut]


def _rows(stages: Stages) -> list[Sequence[int]]:
    """Stages in order, in as many rows as MAX_WIDTH asks for, of nearly equal length."""
    rows = 0
    used = MAX_WIDTH
    for stage in sorted(stages):
        needed = math.ceil(len(stages[stage]) / ROWS) * (NODE_W + GAP_X) - GAP_X + BETWEEN
        if used + needed > MAX_WIDTH:
            rows = rows + 1
            used = 0.0
        used += needed
    return split(sorted(stages), rows)


def _band(row: Sequence[int], stages: Stages, speed: Mapping[str, float], boundaries: Mapping[int, float]) -> _Band:
    """Lay out one row of stages from left to right, with the boundary that leads into each."""
    most = max(len(stages[stage]) for stage in row)
    height = HEAD + min(ROWS, most) * (NODE_H + GAP_Y) - GAP_Y + 8
    middle = HEAD + (height - 8 - HEAD) / 2
    x = MARGIN
    parts = []
    links = []
    previous_ends: list[tuple[float, float]] = []
    for stage in row:
        if previous_ends or stage > min(stages):
            x += BETWEEN
        places = _places(len(stages[stage]), x, middle)
        linked = _linked(stages[stage], places)
        if previous_ends or stage > min(stages):
            outer = [place for place in linked if place[0] == x]
            label_centre = (x - BETWEEN / 2, middle)
            links.append(_boundary(previous_ends, outer, label_centre, stage - 1, boundaries.get(stage - 1)))
        right = max(place[0] for place in places)
        previous_ends = [(px + NODE_W, py) for px, py in linked if px == right]
        parts.append(_stage(stage, stages[stage], places, speed))
        x = right + NODE_W
    exits = []
    if row[-1] < max(stages):
        x += 40
        exits = [_curve((px, py + NODE_H / 2), (x, middle)) for px, py in previous_ends]
    return _Band(parts, links, exits, x + MARGIN, height)


def _places(number: int, x: float, middle: float) -> list[tuple[float, float]]:
    """Upper left corners of a stage's nodes, in columns of at most ROWS, centred on `middle`."""
    columns = math.ceil(number / ROWS)
    rows = math.ceil(number / columns)
    top = middle - (rows * (NODE_H + GAP_Y) - GAP_Y) / 2
    return [(x + (i // rows) * (NODE_W + GAP_X), top + (i % rows) * (NODE_H + GAP_Y)) for i in range(number)]


def _linked(members: Sequence[Mapping[str, Any]], places: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    """Return the places of the members that get lines: all but the lost ones."""
    return [place for member, place in zip(members, places, strict=True) if member.get("state") != "dead"]


def _stage(
    stage: int, members: Sequence[Mapping[str, Any]], places: Sequence[tuple[float, float]], speed: Mapping[str, float]
) -> _Stage:
    first = members[0]
    left = places[0][0]
    right = max(x for x, _ in places) + NODE_W
    what = layers(first["first_layer"], first["last_layer"], first["embedding"], first["head"])
    averaging = [
        (above[0] + NODE_W / 2, above[1] + NODE_H, below[1])
        for above, below in itertools.pairwise(_linked(members, places))
        if above[0] == below[0]
    ]
    nodes = [_node(member, place, speed) for member, place in zip(members, places, strict=True)]
    return _Stage(stage, what, (left + right) / 2, averaging, nodes)


def _node(member: Mapping[str, Any], place: tuple[float, float], speed: Mapping[str, float]) -> _Node:
    name = str(member["name"])
    state = str(member.get("state", "active"))
    rate = speed.get(name) or member.get("tokens_per_s")
    css = f"node {stage_class(member['stage'])} {state if state in ('dead', 'left', 'away', 'joining') else ''}".strip()
    held = f"{count(member['parameters'])} parameters, {share(member['share'])} of the model"
    caption = f"{count(rate)} tokens/s" if state == "active" and rate else state
    lines = [name, f"stage {member['stage']}, {state}", held, f"{count(rate)} tokens/s"]
    # A *holder* is an open run's founder on the CPU that keeps a stage's state; see `layout.holders`.
    if member.get("holder"):
        caption = "holder" if state == "active" else f"holder, {state}"
        lines[-1] = "holder: it computes only if nobody else of its stage can"
    lines += [member["devices"]] if member.get("devices") else []
    return _Node(name, place, css, caption, "\n".join(lines))


def _boundary(
    before: Sequence[tuple[float, float]],
    after: Sequence[tuple[float, float]],
    pill: tuple[float, float],
    boundary: int,
    sent: float | None,
) -> _Boundary:
    """Links from every node of one stage through the boundary's label to every node of the next."""
    px, py = pill
    half = NODE_H / 2
    curves = [_curve((x, y + half), (px, py)) for x, y in before] + [_curve((px, py), (x, y + half)) for x, y in after]
    label = f"{size(sent)}/step" if sent is not None else "–"
    tooltip = f"boundary {boundary}, between stages {boundary} and {boundary + 1}\nboth directions: {label}"
    return _Boundary(boundary, pill, curves, label, tooltip)


def _curve(start: tuple[float, float], end: tuple[float, float]) -> str:
    x1, y1 = start
    x2, y2 = end
    bend = (x2 - x1) / 2
    return f"M{x1:.1f} {y1:.1f}C{x1 + bend:.1f} {y1:.1f} {x2 - bend:.1f} {y2:.1f} {x2:.1f} {y2:.1f}"
