"""The figures, the table and the plot of the finished trainings. Each is compared with `exact` of its size."""

from __future__ import annotations

import numpy as np
from rich.table import Table
from rich.text import Text

from benchmarks.averaging.picture import HEIGHT, line_chart
from benchmarks.averaging.study import Curve
from benchmarks.codecs.picture import COLOURS
from benchmarks.quality.open_run.arms import EXACT, FROZEN, HALF, Size, arms
from benchmarks.quality.open_run.study import Trainings
from orchestrator.telemetry.page.markup import join, tag

CHART_WIDTH = 440
EDGES = (56, 280)
"""Those of a chart within its width. The names of the curves follow on the right."""


class Results:
    """Compares the trainings of the study. Sizes that have no `exact` yet are left out."""

    def __init__(self, trainings: Trainings) -> None:
        self._trainings = {size: found for size, found in trainings.items() if EXACT.name in found and len(found) > 1}

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to compare."""
        return not self._trainings

    def figures(self) -> dict[str, float]:
        """Return the figures for which there are trainings."""
        found = {}
        for size in self._trainings:
            suffix = f"_{size.name}" if size.name else ""
            for name in self._compared(size):
                stem = name.replace("-", "_")
                found[f"{stem}_loss_excess{suffix}"] = self._excess(size, name)
                if arms()[name].has_rounds:
                    found[f"{stem}_gap_growth{suffix}"] = self._gap_growth(size, name)
        seconds = sum(trained.seconds for found in self._trainings.values() for trained in found.values())
        return found | {"core_minutes": seconds / 60}

    def table(self) -> Table:
        """Return a row for each training."""
        table = Table("width", "steps", "training", "channels", "bytes a token", "loss", "above exact", "since halfway")
        for size, found in self._trainings.items():
            for name, trained in found.items():
                sent = str(trained.channels), f"{trained.bytes_per_token:.0f}"
                losses = f"{trained.loss:.4f}", f"{self._excess(size, name):.1%}"
                growth = "" if name == HALF.name else f"{self._gap_growth(size, name):+.1%}"
                table.add_row(str(size.width), str(size.steps), name, *sent, *losses, growth)
        return table

    def samples(self) -> Table:
        """Return what the models write."""
        table = Table("width", "steps", "training", "writes")
        for size, found in self._trainings.items():
            for name, trained in found.items():
                table.add_row(str(size.width), str(size.steps), name, Text(" ".join(trained.sample.split())))
        return table

    def plot(self) -> str:
        """Return an SVG with a chart of the excess over the tokens for each size. The control is dashed."""
        shown = [name for name in arms() if name not in (EXACT.name, HALF.name)]
        colours = dict(zip(shown, COLOURS, strict=True))
        styles = {name: (colours[name], "5 3" if name == FROZEN.name else "none") for name in shown}
        width = CHART_WIDTH * len(self._trainings)
        parts = [tag("rect", width=width, height=HEIGHT, fill="white")]
        for place, (size, found) in enumerate(self._trainings.items()):
            if curves := {name: self._curve(size, name) for name in shown if name in found}:
                title = f"width {size.width}, {size.steps:,} steps: loss above exact training"
                chart = line_chart(curves, styles, EDGES, title, "thousand tokens", lambda y: f"{100 * y:g} %")
                parts.append(tag("g", join(chart), transform=f"translate({place * CHART_WIDTH} 0)"))
        style = {"font_family": "sans-serif", "font_size": "12"}
        return tag("svg", join(parts), xmlns="http://www.w3.org/2000/svg", viewBox=f"0 0 {width} {HEIGHT}", **style)

    def _compared(self, size: Size) -> list[str]:
        return [name for name in self._trainings[size] if name != EXACT.name]

    def _excess(self, size: Size, name: str) -> float:
        found = self._trainings[size]
        return found[name].loss / found[EXACT.name].loss - 1

    def _curve(self, size: Size, name: str) -> Curve:
        """Return the excess over thousands of tokens."""
        found = self._trainings[size]
        tokens, exact = zip(*found[EXACT.name].losses, strict=True)
        return [(at / 1000, loss / float(np.interp(at, tokens, exact)) - 1) for at, loss in found[name].losses]

    def _gap_growth(self, size: Size, name: str) -> float:
        """Return the excess at the end, minus that after half of the tokens."""
        tokens, excess = zip(*self._curve(size, name), strict=True)
        return float(excess[-1] - np.interp(tokens[-1] / 2, tokens, excess))
