"""Charts over steps: lines with points, and stacked bars. Steps count from 1, as in the terminal.

`html` calls `line_chart` and `stacked_bars`. They compute the SVG coordinates that `templates/chart.html` draws.
`across` and `up` are the scales of the x and y axes, and `write` formats a value. A long run's series are *thinned*: of
each interval of `every` steps, the report keeps only the first point and the peaks.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from markupsafe import Markup

from orchestrator.environment.output.plain_names import visible
from orchestrator.telemetry.format.changes import ShownChange
from orchestrator.telemetry.format.text import split, trimmed
from orchestrator.telemetry.page.templating import render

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
"""A series with more points gets only about MANY_DOTS dots, since all of them would hide the other lines."""
MARKS = {
    "left": "participant left",
    "joined": "participant joined",
    "lost": "participant lost",
    "steered": "settings changed",
    "spiked": "rollback after a spike",
}
"""Each kind of mark, which is its CSS class, and its name. Of marks at one step, the last kind gives the colour."""
_NO_DATA = Markup('<p class="empty">No data.</p>')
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
    """Return an axis range with a margin around the values. With `zero` it begins at 0, for comparing lengths."""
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


@dataclass(frozen=True)
class _Curve:
    css: str
    lines: list[tuple[str, str]]
    """The points and the CSS classes of each polyline."""
    dots: list[tuple[float, float]]
    radius: float


@dataclass(frozen=True)
class _Band:
    """An invisible column that shows a tooltip under the pointer."""

    left: float
    width: float
    tooltip: str


@dataclass(frozen=True)
class _Bar:
    x: float
    width: float
    layers: list[tuple[float, float, str]]
    """The top, the height and the CSS class of each layer."""
    band: _Band


def line_chart(
    series: Sequence[Series],
    label: str,
    write: Callable[[float], str],
    *,
    zero: bool = False,
    marks: Sequence[Mark] = (),
    unit: str = "step",
) -> Markup:
    """Series as lines on common axes, with marks at some steps; an empty chart says so. Values must be finite."""
    values = [y for s in series for _, y in s.points]
    if not values:
        return _NO_DATA
    across, up = _scales(series, padded(min(values), max(values), zero=zero))
    curves = [_curve(s, across, up) for s in series]
    return _chart(
        label,
        across,
        up,
        write,
        curves=curves,
        bands=_bands(series, across, write, unit),
        marks=_marks(marks, across),
        unit=unit,
    )


def change_marks(changes: Iterable[ShownChange]) -> list[Mark]:
    """Return the marks of the owner's changes and of rollbacks after spikes."""
    return [Mark(change.step, "steered" if change.settings else "spiked", change.sentence) for change in changes]


def mark_legend(marks: Sequence[Mark]) -> list[tuple[str, str]]:
    """Return name and class of the kinds of these marks."""
    kinds = {mark.kind for mark in marks}
    return [(name, kind) for kind, name in MARKS.items() if kind in kinds]


def _marks(marks: Sequence[Mark], across: Scale) -> list[tuple[float, str, str]]:
    """Return the place, kind and tooltip of each line. Marks of one step share a line, since one hides the other."""
    lines = []
    shown = [mark for mark in marks if across.low <= mark.after_step + 1 <= across.high]
    shown.sort(key=lambda mark: (mark.after_step, list(MARKS).index(mark.kind)))
    for step, group in itertools.groupby(shown, lambda mark: mark.after_step):
        same = list(group)
        tooltip = "\n".join([f"after step {step}", *(visible(mark.sentence) for mark in same)])
        lines.append((across(step + 1), same[-1].kind, tooltip))
    return lines[-MAX_MARKS:]


def _scales(series: Sequence[Series], height: tuple[float, float]) -> tuple[Scale, Scale]:
    steps = [x for s in series for x, _ in s.points]
    across = Scale(min(steps), max(steps), LEFT, WIDTH - RIGHT)
    return across, Scale(*height, HEIGHT - BOTTOM, TOP)


def _chart(
    label: str,
    across: Scale,
    up: Scale,
    write: Callable[[float], str],
    *,
    curves: Sequence[_Curve] = (),
    bands: Sequence[_Band] = (),
    marks: Sequence[tuple[float, str, str]] = (),
    bars: Sequence[_Bar] = (),
    unit: str = "step",
) -> Markup:
    frame = {"WIDTH": WIDTH, "HEIGHT": HEIGHT, "LEFT": LEFT, "RIGHT": RIGHT, "TOP": TOP, "BOTTOM": BOTTOM}
    grid = [(up(value), trimmed(write(value))) for value in ticks(up.low, up.high)]
    steps = [(across(step), step) for step in whole_ticks(math.ceil(across.low), int(across.high))]
    return render(
        "chart.html",
        label=label,
        grid=grid,
        steps=steps,
        curves=curves,
        bands=bands,
        marks=marks,
        bars=bars,
        unit=unit,
        **frame,
    )


def _curve(series: Series, across: Scale, up: Scale) -> _Curve:
    places = [(across(x), up(y)) for x, y in series.points]
    lines = []
    if len(places) >= NOISY and not series.dots:
        fair = [places[i] for i in samples([x - 1 for x, _ in series.points], series.every)]
        lines = [(_points(places), f"{series.css} faint"), (_points(_smooth(fair)), series.css)]
    elif len(places) > 1:
        lines = [(_points(places), f"{series.css} thin" if series.dots else series.css)]
    dots = []
    if series.dots or len(places) == 1:
        # Count back from the newest point, so that it always has a dot.
        dots = places[:: -math.ceil(len(places) / MANY_DOTS)][::-1] if len(places) > MAX_DOTS else places
    return _Curve(series.css, lines, dots, radius=3.2 if len(dots) <= MANY_DOTS else 2.0)


def samples(steps: Sequence[int], every: int) -> list[int]:
    """Return the indices of the first step in each interval of `every` steps, and of the last step."""
    last = len(steps) - 1
    return [i for i, step in enumerate(steps) if i in (0, last) or step // every != steps[i - 1] // every]


def _points(places: Sequence[tuple[float, float]]) -> str:
    return " ".join(f"{x:.1f},{y:.1f}" for x, y in places)


def _smooth(places: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    """Centred moving average over about a thirtieth of the line; shorter at its ends, so that they stay in place."""
    reach = max(1, len(places) // 60)
    smooth = []
    for i, (x, _) in enumerate(places):
        near = min(reach, i, len(places) - 1 - i)
        window = places[i - near : i + near + 1]
        smooth.append((x, sum(y for _, y in window) / len(window)))
    return smooth


def _bands(series: Sequence[Series], across: Scale, write: Callable[[float], str], unit: str) -> list[_Band]:
    """Return the columns with tooltips: about MAX_BANDS evenly spaced steps, and all that have several values."""
    lines: dict[int, list[str]] = {}
    for s in series:
        for x, y in s.points:
            lines.setdefault(x, []).append(f"{s.name} {write(y)}")
    every = math.ceil(len(lines) / MAX_BANDS)
    steps = [x for i, x in enumerate(sorted(lines)) if i % every == 0 or len(lines[x]) > 1]
    middles = [LEFT, *(across((a + b) / 2) for a, b in itertools.pairwise(steps)), WIDTH - RIGHT]
    return [
        _Band(left, max(right - left, 0.1), "\n".join([f"{unit} {step}", *lines[step]]))
        for step, left, right in zip(steps, middles, middles[1:], strict=False)
    ]


def stacked_bars(
    steps: Sequence[int],
    layers: Sequence[tuple[str, str, Sequence[float]]],
    label: str,
    write: Callable[[float], str],
    every: int = 1,
) -> Markup:
    """Draw one bar for each step. Each layer is (name, css class, one value a step). In a long run, several steps share
    a bar, which shows their mean.

    Of a thinned series, each step stands for its interval of `every` steps.
    """
    if not steps:
        return _NO_DATA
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
        statistic = "mean" if every == 1 else "sample"
        head = f"step {first}" if first == last else f"steps {first}–{last}, {statistic}"
        rows = [(name, css, means[k][n]) for k, (name, css, _) in enumerate(layers)]
        bars.append(_bar(rows, left, right, up, head, write))
    return _chart(label, across, up, write, bars=bars)


def _bar(
    rows: Sequence[tuple[str, str, float]],
    left: float,
    right: float,
    up: Scale,
    head: str,
    write: Callable[[float], str],
) -> _Bar:
    width = min(right - left, 48.0)
    gap = 1.5 if width > 6 else 0.0
    x = (left + right - width) / 2 + gap / 2
    layers = []
    base = 0.0
    for _, css, value in rows:
        top = up(base + value)
        layers.append((top, max(up(base) - top, 0.0), css))
        base += value
    tooltip = "\n".join([head, *(f"{name} {write(value)}" for name, _, value in rows)])
    return _Bar(x, width - gap, layers, _Band(left, right - left, tooltip))
