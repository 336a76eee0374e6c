"""The loss of each codec above that of `dense`, as SVG: at the end over its compression, and during the training."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import cycle
from xml.etree.ElementTree import Element, tostring

from benchmarks.codecs.contenders import CONTROLS, DENSE_NAME
from benchmarks.codecs.results import CodecResult
from orchestrator.telemetry.page.charts import Scale, padded, ticks

WIDTH = 900
HEIGHT = 380
TOP = 32
BOTTOM = 332

# Left and right edge of the two charts. They share the vertical axis.
FINAL = (56, 300)
DURING = (350, 730)

LINE_HEIGHT = 14
INK = "#57606a"
GRID = "#d0d7de"
COLOURS = ("#0969da", "#bc4c00", "#1a7f37", "#8250df", "#cf222e", "#9a6700", "#1b7c83", "#bf3989")


def draw_results(results: Sequence[CodecResult]) -> str:
    """Return the picture. Controls have dashed lines, and bars show the standard deviation between seeds."""
    shown = list(zip((one for one in results if one.codec != DENSE_NAME), cycle(COLOURS)))
    values = [0.0, *(excess for one, _ in shown for excess in (*_bar(one), *(y for _, y in one.curve)))]
    up = Scale(*padded(min(values), max(values), zero=False), BOTTOM, TOP)
    parts = [text("validation loss above that of dense", 8, 16, "start")]
    for value in ticks(up.low, up.high):
        y = up(value)
        colour = GRID if value else INK
        parts += [shape("line", x1=left, x2=right, y1=y, y2=y, stroke=colour) for left, right in (FINAL, DURING)]
        parts.append(text(f"{100 * value:.3g} %", FINAL[0] - 8, y + 4, "end"))
    if shown:
        parts += [*_final(shown, up), *_during(shown, up)]
    return picture(parts)


def _bar(one: CodecResult) -> tuple[float, float]:
    spread = 0.0 if math.isnan(one.spread) else one.spread
    return one.excess - spread, one.excess + spread


def _final(shown: Sequence[tuple[CodecResult, str]], up: Scale) -> list[Element]:
    powers = [math.log2(one.ratio) for one, _ in shown]
    across = Scale(min(powers) - 0.5, max(powers) + 0.5, *FINAL)
    whole = range(math.ceil(across.low), math.floor(across.high) + 1)
    parts = axis("fewer bytes than bf16", across, {power: f"{2.0**power:g}x" for power in whole})
    for (one, colour), power in zip(shown, powers, strict=True):
        x = across(power)
        low, high = _bar(one)
        parts.append(shape("line", x1=x, x2=x, y1=up(low), y2=up(high), stroke=colour))
        fill = "white" if one.codec in CONTROLS else colour
        parts.append(shape("circle", cx=x, cy=up(one.excess), r=4, fill=fill, stroke=colour))
    return parts


def _during(shown: Sequence[tuple[CodecResult, str]], up: Scale) -> list[Element]:
    across = Scale(0, max(one.curve[-1][0] for one, _ in shown), *DURING)
    parts = axis("million tokens", across, {tokens: f"{tokens / 1e6:g}" for tokens in ticks(0, across.high)})
    label_y = -math.inf
    for one, colour in sorted(shown, key=lambda pair: -pair[0].excess):
        points = " ".join(f"{across(tokens):.1f},{up(excess):.1f}" for tokens, excess in one.curve)
        dashes = "5 3" if one.codec in CONTROLS else "none"
        parts.append(shape("polyline", points=points, fill="none", stroke=colour, stroke_dasharray=dashes))
        label_y = max(up(one.excess) + 4, label_y + LINE_HEIGHT)
        parts.append(text(one.codec, DURING[1] + 8, label_y, "start", colour))
    return parts


def axis(title: str, across: Scale, labels: dict[float, str]) -> list[Element]:
    """Return the labels and the title below a chart."""
    marks = [text(label, across(value), BOTTOM + 18, "middle") for value, label in labels.items()]
    return [*marks, text(title, (across.start + across.end) / 2, BOTTOM + 38, "middle")]


def text(value: str, x: float, y: float, anchor: str, colour: str = INK) -> Element:
    """Return a label."""
    label = shape("text", x=x, y=y, text_anchor=anchor, fill=colour)
    label.text = value
    return label


def shape(name: str, **attributes: str | float) -> Element:
    """Return an element of SVG. `stroke_width` becomes `stroke-width`, and numbers get two decimals at most."""
    element = Element(name)
    for key, value in attributes.items():
        element.set(key.replace("_", "-"), value if isinstance(value, str) else f"{round(value, 2):g}")
    return element


def picture(parts: Sequence[Element]) -> str:
    """Return an SVG file with these parts on white."""
    size = f"0 0 {WIDTH} {HEIGHT}"
    svg = shape("svg", xmlns="http://www.w3.org/2000/svg", viewBox=size, font_family="sans-serif", font_size="12")
    svg.extend([shape("rect", width=WIDTH, height=HEIGHT, fill="white"), *parts])
    return tostring(svg, encoding="unicode")
