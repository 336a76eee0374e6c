"""Draws the steps that each contender has made over time, under the same churn, and Tessera's under the traces."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.nodes.runs import Contender
from benchmarks.nodes.timeline import EventKind, Timeline
from benchmarks.nodes.workload import CHECKPOINT_INTERVAL, MAX_NODES

LINES = {
    Contender.TESSERA: ("Tessera", "#0b62d6"),
    Contender.TORCHFT: ("Ray Train + torchft, fixed size", "#00806b"),
    Contender.RAY_TRAIN_EVERY_STEP: ("Ray Train, saving every step", "#8a6fb3"),
    Contender.RAY_TRAIN: (f"Ray Train, saving every {CHECKPOINT_INTERVAL}", "#d2620a"),
}
GREY = "#555555"
CHURN_INCHES = 4.6
TRACES_INCHES = 2.8
LABEL_GAP = 0.07
"""The least distance of two labels, as a share of the height."""


def _mark_events(axes: Axes, run: Timeline) -> None:
    """Shade the times with a missing node. The runs' arrivals differ only by the time that `ray start` took."""
    above: dict[str, Any] = {"transform": axes.get_xaxis_transform(), "clip_on": False}
    for lost, joined in zip(run.times_of(EventKind.KILL), run.times_of(EventKind.JOIN), strict=True):
        axes.axvspan(lost, joined, color="#000000", alpha=0.055, linewidth=0)
        for time, word, marker, color in ((lost, "node\ndies", "X", "#c62828"), (joined, "node\njoins", "^", GREY)):
            axes.plot([time], [1.0], marker, color=color, markersize=8, **above)
            axes.text(time, 1.035, word, color=color, ha="center", va="bottom", fontsize=10, linespacing=0.95, **above)


def _draw_churn(axes: Axes, runs: Mapping[Contender, Timeline]) -> None:
    first = next(iter(runs.values()))
    end = min(run.seconds for run in runs.values())
    possible = first.possible_steps(end)
    _mark_events(axes, first)

    corners = [0.0, *(event.time for event in first.events), end]
    axes.plot(corners, [first.possible_steps(time) for time in corners], ":", color=GREY, linewidth=1.2)
    label_height = possible * 1.02
    axes.text(end * 1.01, label_height, "possible with these nodes", color=GREY, va="center", fontsize=11)
    for contender, run in sorted(runs.items(), key=lambda item: -item[1].steps_done(end)):
        name, color = LINES[contender]
        is_ours = contender == Contender.TESSERA
        times = [0.0, *(step.time for step in run.new_steps() if 0 < step.time <= end), end]
        done = [run.steps_done(time) for time in times]
        axes.step(times, done, where="post", color=color, linewidth=2.6 if is_ours else 1.6, zorder=3 + is_ours)
        label_height = min(done[-1], label_height - LABEL_GAP * possible)
        label = f"{run.goodput():.0%}  {name}"
        weight = "bold" if is_ours else "normal"
        axes.text(end * 1.01, label_height, label, color=color, va="center", fontsize=12, fontweight=weight)

    axes.set(xlim=(0, end), ylim=(0, possible * 1.06))
    axes.set_xlabel(f"seconds, on a Ray cluster of {MAX_NODES} paced CPU nodes", fontsize=11)
    axes.set_ylabel("training steps done", fontsize=11)
    axes.spines[["top", "right"]].set_visible(False)


def _draw_trace(axes: Axes, name: str, run: Timeline) -> None:
    spans = run.spans(run.seconds)
    corners = [0.0, *(span.ended for span in spans)]
    possible = [run.possible_steps(time) for time in corners]
    times = [0.0, *(step.time for step in run.new_steps() if 0 < step.time <= run.seconds), run.seconds]
    axes.plot(corners, possible, ":", color=GREY, linewidth=1.2)
    axes.step(times, [run.steps_done(time) for time in times], where="post", color=LINES[Contender.TESSERA][1])
    axes.set(xlim=(0, run.seconds), ylim=(0, possible[-1] * 1.06), xlabel="seconds", ylabel="steps done")
    axes.set_title(f"{run.goodput():.0%}  Tessera in {run.stages} stages, spot trace {name}", fontsize=11)
    nodes = axes.twinx()
    nodes.stairs(
        [span.nodes for span in spans], corners, baseline=run.max_nodes, fill=True, color="#000000", alpha=0.055
    )
    nodes.set(ylim=(0, run.max_nodes * 1.06), yticks=range(run.max_nodes + 1), ylabel="nodes (shaded: missing)")
    for shown in (axes, nodes):
        shown.spines["top"].set_visible(False)


def draw(churn: Mapping[Contender, Timeline], traces: Mapping[str, Timeline], path: Path) -> None:
    """Write the picture. Raises SystemExit if there is no run under churn."""
    if not churn:
        raise SystemExit("The plot needs the results of the parts that end in _churn.")
    heights = [CHURN_INCHES, TRACES_INCHES] if traces else [CHURN_INCHES]
    figure = Figure(figsize=(10, sum(heights)), dpi=150, layout="constrained")
    rows = figure.add_gridspec(len(heights), height_ratios=heights)
    _draw_churn(figure.add_subfigure(rows[0]).subplots(), churn)
    if traces:
        below = figure.add_subfigure(rows[1])
        for place, (name, run) in enumerate(traces.items(), 1):
            _draw_trace(below.add_subplot(1, len(traces), place), name, run)
    figure.savefig(path)
