"""The study as SVG: the loss above that of exact averaging over the steps, and the loss over the time on home links."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from xml.etree.ElementTree import Element

import numpy as np

from benchmarks.averaging.study import ARMS, EXACT, REPLICAS, Curve, Results, timed_curves
from benchmarks.codecs.picture import COLOURS, GRID, INK, LINE_HEIGHT, axis, picture, shape, text
from orchestrator.telemetry.page.charts import Scale, padded, ticks

TOP = 32
BOTTOM = 332

# Edges of the two charts.
LEFT = (56, 340)
RIGHT = (500, 790)

Styles = Mapping[str, tuple[str, str]]
"""The colour and the dashes of each curve."""
STYLES = {arm.name: (colour, "5 3" if arm.share > 1 else "none") for arm, colour in zip(ARMS, COLOURS, strict=False)}


def draw_study(results: Results) -> str:
    """Return the picture. One replica alone has dashed lines."""
    steps, exact = zip(*results[EXACT].curve, strict=True)
    excess: dict[str, Curve] = {
        name: [(step, loss / float(np.interp(step, steps, exact)) - 1) for step, loss in one.curve[2:]]
        for name, one in results.items()
        if name != EXACT
    }
    curves = timed_curves(results, REPLICAS[0]).items()
    return draw_curves(excess, {name: curve[1:] for name, curve in curves}, STYLES)


def draw_curves(excess: Mapping[str, Curve], losses: Mapping[str, Curve], styles: Styles) -> str:
    """Return a chart of the excess over the steps, beside one of the losses over the seconds."""
    timed = {name: [(seconds / 3600, loss) for seconds, loss in curve] for name, curve in losses.items()}
    parts = line_chart(
        excess, styles, LEFT, "validation loss above that of exact averaging", "steps", lambda y: f"{100 * y:g} %"
    )
    parts += line_chart(timed, styles, RIGHT, "validation loss", "hours over home links", lambda y: f"{y:g}")
    return picture(parts)


def line_chart(
    curves: Mapping[str, Curve],
    styles: Styles,
    edges: tuple[int, int],
    title: str,
    unit: str,
    label: Callable[[float], str],
) -> list[Element]:
    """Return the parts of one chart between two edges. `label` writes a value of the vertical axis."""
    values = [y for curve in curves.values() for _, y in curve]
    up = Scale(*padded(min(values), max(values), zero=False), BOTTOM, TOP)
    across = Scale(0, max(curve[-1][0] for curve in curves.values()), *edges)
    parts = [text(title, edges[0] - 48, 16, "start"), *axis(unit, across, {x: f"{x:g}" for x in ticks(0, across.high)})]
    for value in ticks(up.low, up.high):
        parts.append(shape("line", x1=edges[0], x2=edges[1], y1=up(value), y2=up(value), stroke=GRID if value else INK))
        parts.append(text(label(round(value, 6)), edges[0] - 8, up(value) + 4, "end"))
    label_y = 0.0
    for name, curve in sorted(curves.items(), key=lambda pair: -pair[1][-1][1]):
        colour, dashes = styles[name]
        points = " ".join(f"{across(x):.1f},{up(y):.1f}" for x, y in curve)
        parts.append(shape("polyline", points=points, fill="none", stroke=colour, stroke_dasharray=dashes))
        label_y = max(up(curve[-1][1]) + 4, label_y + LINE_HEIGHT)
        parts.append(text(name, across(curve[-1][0]) + 8, label_y, "start", colour))
    return parts
