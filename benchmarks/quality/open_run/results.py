"""The figures, the table and the plot of the finished trainings. Each is compared with `exact` at its width."""

from __future__ import annotations

import numpy as np
from rich.table import Table
from rich.text import Text

from benchmarks.averaging.picture import HEIGHT, WIDTH, line_chart
from benchmarks.averaging.study import Curve
from benchmarks.codecs.picture import COLOURS
from benchmarks.quality.open_run.arms import EXACT, FROZEN, HALF, WITH_IDS, arms
from benchmarks.quality.open_run.study import Trainings
from orchestrator.telemetry.page.markup import join, tag

CONTROLS = (FROZEN.name, WITH_IDS.name)
EDGES = ((56, 310), (506, 760))
"""Those of the charts of the narrowest and the widest model."""


class Results:
    """Compares the trainings of the study. Widths that have no `exact` yet are left out."""

    def __init__(self, trainings: Trainings) -> None:
        self._trainings = {width: found for width, found in sorted(trainings.items()) if EXACT.name in found}

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to compare."""
        return not any(self._compared(width) for width in self._trainings)

    def figures(self) -> dict[str, float]:
        """Return the figures for which there are trainings. Those of the largest width have no suffix."""
        found = {}
        for width in reversed(self._trainings):
            suffix = "" if width == max(self._trainings) else f"_width_{width}"
            for name in self._compared(width):
                stem = name.replace("-", "_")
                found[f"{stem}_loss_excess{suffix}"] = self._excess(width, name)
                if arms()[name].has_rounds:
                    found[f"{stem}_gap_growth{suffix}"] = self._gap_growth(width, name)
        seconds = sum(trained.seconds for found in self._trainings.values() for trained in found.values())
        return found | {"core_minutes": seconds / 60}

    def table(self) -> Table:
        """Return a row for each training."""
        table = Table("width", "training", "channels", "bytes a token", "loss", "above exact", "growth since halfway")
        for width, found in self._trainings.items():
            for name, trained in found.items():
                growth = "" if name == HALF.name else f"{self._gap_growth(width, name):+.1%}"
                sent = str(trained.channels), f"{trained.bytes_per_token:.0f}"
                table.add_row(
                    str(width), name, *sent, f"{trained.loss:.4f}", f"{self._excess(width, name):.1%}", growth
                )
        return table

    def samples(self) -> Table:
        """Return what the models of the largest width write."""
        table = Table("training", "writes")
        for name, trained in self._trainings[max(self._trainings)].items():
            table.add_row(name, Text(" ".join(trained.sample.split())))
        return table

    def plot(self) -> str:
        """Return an SVG of the excess over the tokens, for the smallest and the largest width. Controls are dashed."""
        shown = [name for name in arms() if name not in (EXACT.name, HALF.name)]
        colours = dict(zip(shown, COLOURS * 2, strict=False))
        styles = {name: (colours[name], "5 3" if name in CONTROLS else "none") for name in shown}
        widths = [width for width in self._trainings if set(shown) & set(self._compared(width))]
        parts = [tag("rect", width=WIDTH, height=HEIGHT, fill="white")]
        for width, edges in zip(dict.fromkeys(widths[:1] + widths[-1:]), EDGES, strict=False):
            curves = {name: self._curve(width, name) for name in shown if name in self._trainings[width]}
            title = f"width {width}: validation loss above that of exact training"
            parts += line_chart(curves, styles, edges, title, "thousand tokens", lambda y: f"{100 * y:g} %")
        style = {"font_family": "sans-serif", "font_size": "12"}
        return tag("svg", join(parts), xmlns="http://www.w3.org/2000/svg", viewBox=f"0 0 {WIDTH} {HEIGHT}", **style)

    def _compared(self, width: int) -> list[str]:
        return [name for name in self._trainings[width] if name != EXACT.name]

    def _excess(self, width: int, name: str) -> float:
        found = self._trainings[width]
        return found[name].loss / found[EXACT.name].loss - 1

    def _curve(self, width: int, name: str) -> Curve:
        """Return the excess over thousands of tokens."""
        found = self._trainings[width]
        tokens, exact = zip(*found[EXACT.name].losses, strict=True)
        return [(at / 1000, loss / float(np.interp(at, tokens, exact)) - 1) for at, loss in found[name].losses]

    def _gap_growth(self, width: int, name: str) -> float:
        """Return the excess at the end, minus that after half of the tokens."""
        tokens, excess = zip(*self._curve(width, name), strict=True)
        return float(excess[-1] - np.interp(tokens[-1] / 2, tokens, excess))
