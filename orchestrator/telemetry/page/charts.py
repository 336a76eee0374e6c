"""Charts over steps: lines with points, and stacked bars. Steps count from 1, as in the terminal."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from orchestrator.environment.output.plain_names import visible
from orchestrator.telemetry.format.changes import ShownChange
from orchestrator.telemetry.format.text import split, trimmed
from orchestrator.telemetry.page.markup import Markup, join, svg, tag, tooltip

WIDTH = 600.0
HEIGHT = 250.0
LEFT = 62.0
RIGHT = 12.0
TOP = 12.0
BOTTOM = 34.0
MAX_BANDS = 200
MAX_BARS = 120
MAX_MARKS = 100
MANY_DOTS = 40
MAX_DOTS = 100
"""More would hide the other lines, so only some points get a dot."""
MARKS = {
    "left": "participant left",
    "joined": "participant joined",
    "lost": "participant lost",
    "steered": "settings changed",
    "spiked": "rollback after a spike",
}
"""Each kind of mark, which is its CSS class, and its name. Of marks at one step, the last kind gives the colour."""
NOISY = 60
"""From this many points on a line is drawn faintly, under its moving average."""


@dataclass(frozen=True)
class Scale:
    """A linear map of [low, high] onto [start, end]; `low == high` maps to the middle."""

    low: float
    high: float
    start: float
    end: float

    def __call__(self, value: float) -> float:
        if self.high <= self.low:
            return (self.start + self.end) / 2
        return self.start + (value - self.low) / (self.high - self.low) * (self.end - self.start)


def tick_step(span: float, wanted: int) -> float:
    """The round number (1, 2, 2.5 or 5 times a power of ten) that divides the span into about `wanted` parts."""
    if not (span > 0 and math.isfinite(span)):
        return 1.0
    raw = span / max(wanted, 1)
    power = 10.0 ** math.floor(math.log10(raw))
    return next((m * power for m in (1, 2, 2.5, 5) if raw <= m * power * 1.0001), 10 * power)


def ticks(low: float, high: float, wanted: int = 5) -> list[float]:
    """Round numbers within [low, high], ascending."""
    step = tick_step(high - low, wanted)
    first = math.ceil(low / step - 1e-9)
    last = math.floor(high / step + 1e-9)
    return [index * step for index in range(first, min(last, first + 50) + 1)]


def whole_ticks(low: int, high: int, wanted: int = 6) -> list[int]:
    """Round whole numbers within [low, high]."""
    step = max(1, math.ceil(tick_step(high - low, wanted)))
    return list(range(-(-low // step) * step, high + 1, step))


def padded(low: float, high: float, *, zero: bool) -> tuple[float, float]:
    """A range that shows the values with air around them; from zero where lengths are compared."""
    if zero:
        return 0.0, high * 1.08 if high > 0 else 1.0
    margin = (high - low) * 0.06 or max(abs(high) * 0.05, 1e-6)
    return low - margin, high + margin


@dataclass(frozen=True)
class Series:
    """One quantity over steps. `css` is the class that colours it; `dots` marks each point."""

    name: str
    css: str
    points: Sequence[tuple[int, float]]
    dots: bool = False
    every: int = 1
    """Of a thinned series, only the first point in this many steps is a fair sample; the others are peaks."""


@dataclass(frozen=True)
class Mark:
    """Something that has happened between two steps."""

    after_step: int
    kind: str
    """A key of `MARKS`."""
    sentence: str


def line_chart(
    series: Sequence[Series],
    label: str,
    write: Callable[[float], str],
    *,
    zero: bool = False,
    marks: Sequence[Mark] = (),
) -> Markup:
    """Series as lines on common axes, with marks at some steps; an empty chart says so. Values must be finite."""
    values = [y for s in series for _, y in s.points]
    if not values:
        return tag("p", "No data.", class_="empty")
    across, up = _scales(series, padded(min(values), max(values), zero=zero))
    return svg(
        WIDTH,
        HEIGHT,
        label,
        _axes(across, up, write),
        *(_line(s, across, up) for s in series),
        _bands(series, across, write),
        _marks(marks, across),
    )


def change_marks(changes: Iterable[ShownChange]) -> list[Mark]:
    """Return the marks of the owner's changes and of rollbacks after spikes."""
    return [Mark(one.step, "steered" if one.settings else "spiked", one.sentence) for one in changes]


def mark_legend(marks: Sequence[Mark]) -> list[tuple[str, str]]:
    """Return name and class of the kinds of these marks."""
    kinds = {mark.kind for mark in marks}
    return [(name, kind) for kind, name in MARKS.items() if kind in kinds]


def _marks(marks: Sequence[Mark], across: Scale) -> Markup:
    """A line at the first step after each mark. Marks of one step share a tooltip, since one hides the other."""
    lines = []
    shown = [mark for mark in marks if across.low <= mark.after_step + 1 <= across.high]
    shown.sort(key=lambda mark: (mark.after_step, list(MARKS).index(mark.kind)))
    for step, group in itertools.groupby(shown, lambda mark: mark.after_step):
        same = list(group)
        x = across(step + 1)
        lines.append(
            tag(
                "g",
                tooltip("\n".join([f"after step {step}", *(visible(mark.sentence) for mark in same)])),
                tag("line", x1=x, x2=x, y1=TOP, y2=HEIGHT - BOTTOM),
                tag("path", d=f"M{x - 5:.1f} {TOP - 8:g}h10l-5 9z"),
                tag("rect", x=x - 4, y=0, width=8, height=HEIGHT - BOTTOM, class_="band"),
                class_=f"change {same[-1].kind}",
            )
        )
    return join(lines[-MAX_MARKS:])


def _scales(series: Sequence[Series], height: tuple[float, float]) -> tuple[Scale, Scale]:
    steps = [x for s in series for x, _ in s.points]
    across = Scale(min(steps), max(steps), LEFT, WIDTH - RIGHT)
    return across, Scale(*height, HEIGHT - BOTTOM, TOP)


def _axes(across: Scale, up: Scale, write: Callable[[float], str]) -> Markup:
    parts: list[str] = []
    for value in ticks(up.low, up.high):
        y = up(value)
        parts.append(tag("line", x1=LEFT, x2=WIDTH - RIGHT, y1=y, y2=y, class_="grid"))
        parts.append(tag("text", trimmed(write(value)), x=LEFT - 8, y=y + 4, class_="tick end"))
    parts += [
        tag("text", str(step), x=across(step), y=HEIGHT - BOTTOM + 17, class_=f"tick {_anchor(across(step))}")
        for step in whole_ticks(math.ceil(across.low), int(across.high))
    ]
    parts.append(tag("text", "step", x=WIDTH - RIGHT, y=HEIGHT - 3, class_="tick end unit"))
    return join(parts)


def _anchor(x: float) -> str:
    """Centred, unless the text would leave the picture."""
    return "end" if x > WIDTH - RIGHT - 14 else "mid"


def _line(series: Series, across: Scale, up: Scale) -> Markup:
    places = [(across(x), up(y)) for x, y in series.points]
    parts: list[str] = []
    if len(places) > 1:
        noisy = len(places) >= NOISY and not series.dots
        parts.append(_polyline(places, f"curve {series.css}{' faint' if noisy else ' thin' if series.dots else ''}"))
        if noisy:
            parts.append(
                _polyline(
                    _smooth([places[i] for i in samples([x - 1 for x, _ in series.points], series.every)]),
                    f"curve {series.css}",
                )
            )
    if series.dots or len(places) == 1:
        dots = places[:: -math.ceil(len(places) / MANY_DOTS)][::-1] if len(places) > MAX_DOTS else places
        radius = 3.2 if len(dots) <= MANY_DOTS else 2.0
        parts += [tag("circle", cx=x, cy=y, r=radius, class_=f"dot {series.css}") for x, y in dots]
    return join(parts)


def samples(steps: Sequence[int], every: int) -> list[int]:
    """Return the places of the first step in each interval of `every` steps, and of the last step."""
    last = len(steps) - 1
    return [i for i, step in enumerate(steps) if i in (0, last) or step // every != steps[i - 1] // every]


def _polyline(places: Sequence[tuple[float, float]], css: str) -> Markup:
    return tag("polyline", points=" ".join(f"{x:.1f},{y:.1f}" for x, y in places), class_=css)


def _smooth(places: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    """Centred moving average over about a thirtieth of the line; shorter at its ends, so that they stay in place."""
    reach = max(1, len(places) // 60)
    smooth = []
    for i, (x, _) in enumerate(places):
        near = min(reach, i, len(places) - 1 - i)
        window = places[i - near : i + near + 1]
        smooth.append((x, sum(y for _, y in window) / len(window)))
    return smooth


def _bands(series: Sequence[Series], across: Scale, write: Callable[[float], str]) -> Markup:
    """Invisible columns that show the values under the pointer."""
    lines: dict[int, list[str]] = {}
    for s in series:
        for x, y in s.points:
            lines.setdefault(x, []).append(f"{s.name} {write(y)}")
    every = math.ceil(len(lines) / MAX_BANDS)
    steps = [x for i, x in enumerate(sorted(lines)) if i % every == 0 or len(lines[x]) > 1]
    middles = [LEFT, *(across((a + b) / 2) for a, b in itertools.pairwise(steps)), WIDTH - RIGHT]
    return join(
        tag(
            "rect",
            tooltip("\n".join([f"step {step}", *lines[step]])),
            x=left,
            y=TOP,
            width=max(right - left, 0.1),
            height=HEIGHT - TOP - BOTTOM,
            class_="band",
        )
        for step, left, right in zip(steps, middles, middles[1:], strict=False)
    )


def stacked_bars(
    steps: Sequence[int],
    layers: Sequence[tuple[str, str, Sequence[float]]],
    label: str,
    write: Callable[[float], str],
    every: int = 1,
) -> Markup:
    """One bar a step, made of (name, css class, one value a step); many steps share a bar, which shows their mean.

    Of a thinned series, each step stands for its interval of `every` steps.
    """
    if not steps:
        return tag("p", "No data.", class_="empty")
    bins = split(range(len(steps)), MAX_BARS)
    means = [[sum(values[i] for i in part) / len(part) for part in bins] for _, _, values in layers]
    tallest = max(sum(column) for column in zip(*means, strict=True))
    up = Scale(*padded(0, tallest, zero=True), HEIGHT - BOTTOM, TOP)
    across = Scale(min(steps) - 0.5, max(steps) + 0.5, LEFT, WIDTH - RIGHT)
    bars = []
    for n, part in enumerate(bins):
        first = steps[part[0]]
        last = min(math.ceil(steps[part[-1]] / every) * every, max(steps))
        left = across(first - 0.5)
        right = across(last + 0.5)
        head = f"step {first}" if first == last else f"steps {first}–{last}, {'mean' if every == 1 else 'sample'}"
        rows = [(name, css, means[k][n]) for k, (name, css, _) in enumerate(layers)]
        bars.append(_bar(rows, left, right, up, head, write))
    return svg(WIDTH, HEIGHT, label, _axes(across, up, write), *bars)


def _bar(
    rows: Sequence[tuple[str, str, float]],
    left: float,
    right: float,
    up: Scale,
    head: str,
    write: Callable[[float], str],
) -> Markup:
    width = min(right - left, 48.0)
    gap = 1.5 if width > 6 else 0.0
    x = (left + right - width) / 2 + gap / 2
    parts: list[str] = [tooltip("\n".join([head, *(f"{name} {write(value)}" for name, _, value in rows)]))]
    base = 0.0
    for _, css, value in rows:
        top = up(base + value)
        bottom = up(base)
        parts.append(tag("rect", x=x, y=top, width=width - gap, height=max(bottom - top, 0.0), class_=f"fill {css}"))
        base += value
    parts.append(tag("rect", x=left, y=TOP, width=right - left, height=HEIGHT - TOP - BOTTOM, class_="band"))
    return tag("g", *parts)
