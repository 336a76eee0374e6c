"""Turns the timelines of the parts into figures. A figure is left out if a part that it needs is missing."""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import mean, median

from benchmarks.nodes.runs import Contender
from benchmarks.nodes.timeline import EventKind, Timeline
from benchmarks.nodes.workload import CHURN_SEEDS, MAX_NODES
from benchmarks.testbed.verify import relative_error

TRACE_PREFIX = "tessera_trace_"
RATIOS = {
    "node_loss_over_ray_train": ("tessera_node_loss", "ray_train_node_loss"),
    "silent_node_over_ray_train": ("tessera_silent_node", "ray_train_silent_node"),
    "node_loss_over_torchft": ("tessera_node_loss", "torchft_node_loss"),
    "node_join_over_ray_train": ("tessera_node_join", "ray_train_node_join"),
    "majority_loss_over_ray_train": ("tessera_majority_loss", "ray_train_majority_loss"),
    "only_replica_loss_over_ray_train": ("tessera_only_replica_loss", "ray_train_only_replica_loss"),
    "newcomer_over_torchft": ("tessera_newcomer", "torchft_newcomer"),
    "node_loss_over_ray_train_restart": ("tessera_node_loss", "ray_train_node_loss_restart"),
    "silent_node_over_ray_train_restart": ("tessera_silent_node", "ray_train_silent_node_restart"),
}
"""Tessera's cost and the control's. With `restart`, the steps that the control repeats do not count against it."""


def churn_part(contender: Contender, index: int = 0) -> str:
    """Return the name of a contender's part under churn. `index` counts the seeds from 0."""
    return f"{contender}_churn_{index + 1}" if index else f"{contender}_churn"


def traces_among(parts: Mapping[str, Timeline]) -> dict[str, Timeline]:
    """Return the runs under traces, by the names of the traces."""
    return {name.removeprefix(TRACE_PREFIX): run for name, run in parts.items() if name.startswith(TRACE_PREFIX)}


def _churn_pairs(parts: Mapping[str, Timeline], control: Contender) -> list[tuple[Timeline, Timeline]]:
    """Return Tessera's run and the control's, for each seed that both have."""
    names = [(churn_part(Contender.TESSERA, index), churn_part(control, index)) for index in range(CHURN_SEEDS)]
    return [(parts[ours], parts[theirs]) for ours, theirs in names if ours in parts and theirs in parts]


def _costs(parts: Mapping[str, Timeline]) -> dict[str, list[float]]:
    """Return the seconds of each single event, by contender and kind."""
    costs: dict[str, list[float]] = {}
    for contender in Contender:
        for kind, name in ((EventKind.KILL, "node_loss"), (EventKind.FREEZE, "silent_node")):
            if (run := parts.get(f"{contender}_{kind}")) is None:
                continue
            costs[f"{contender}_{name}"] = [run.loss_cost_s(time) for time in run.times_of(kind)]
            if contender == Contender.RAY_TRAIN:
                costs[f"{contender}_{name}_restart"] = [run.restart_cost_s(time) for time in run.times_of(kind)]
            for launched, joined in zip(run.times_of(EventKind.LAUNCH), run.times_of(EventKind.JOIN), strict=True):
                costs.setdefault(f"{contender}_node_join", []).append(run.join_cost_s(launched))
                costs.setdefault(f"{contender}_join_delay", []).append(run.join_delay_s(joined))
        if run := parts.get(f"{contender}_majority"):
            times = sorted(set(run.times_of(EventKind.KILL)))
            costs[f"{contender}_majority_loss"] = [run.loss_cost_s(time) for time in times]
        if run := parts.get(f"{contender}_only_replica"):
            times = run.times_of(EventKind.KILL)
            costs[f"{contender}_only_replica_loss"] = [run.replacement_cost_s(time) for time in times]
    for pair in _churn_pairs(parts, Contender.TORCHFT):
        for contender, run in zip((Contender.TESSERA, Contender.TORCHFT), pair, strict=True):
            delays = [run.join_delay_s(time) for time in run.times_of(EventKind.JOIN)]
            costs.setdefault(f"{contender}_newcomer", []).extend(delays)
    return costs


def ratio(ours: float, theirs: float) -> float:
    """Return our cost over a control's. A negative cost of ours stays so. A control that lost nothing is unbeaten."""
    return ours / theirs if theirs > 0 else math.inf


def _churn_ratios(parts: Mapping[str, Timeline]) -> dict[str, float]:
    """Compare the mean shares of the steps that were lost. `_worst` is the ratio of the worst seed."""
    figures = {}
    for control in Contender:
        if control == Contender.TESSERA or not (pairs := _churn_pairs(parts, control)):
            continue
        ours = [1 - run.goodput() for run, _ in pairs]
        theirs = [1 - run.goodput() for _, run in pairs]
        figures[f"churn_loss_over_{control}"] = ratio(mean(ours), mean(theirs))
        if control == Contender.TORCHFT:
            figures["churn_loss_over_torchft_worst"] = max(map(ratio, ours, theirs, strict=True))
            figures["churn_seeds"] = len(pairs)
    return figures


def _exactness(parts: Mapping[str, Timeline]) -> dict[str, float]:
    """Return the figures over all of Tessera's parts. Each is left out unless all of them can be judged."""

    def report(timeline: Timeline) -> dict[str, object]:
        return {"steps": [{"step": step.number, "loss": step.loss} for step in timeline.steps]}

    ours = [run for name, run in parts.items() if name.startswith(Contender.TESSERA)]
    references = [parts.get("reference" if run.stages == 1 else "reference_staged") for run in ours]
    errors = [relative_error(report(run), report(other)) for run, other in zip(ours, references, strict=True) if other]
    restarts = [run.survivor_restarts for run in ours if run.survivor_restarts is not None]
    figures: dict[str, float] = {}
    if ours and len(errors) == len(ours):
        figures["loss_error"] = max(errors)
    if ours and len(restarts) == len(ours):
        figures["survivor_restarts"] = sum(restarts)
    return figures


def _goodputs(parts: Mapping[str, Timeline]) -> dict[str, float]:
    """Return each goodput, followed by the load of the cores in that run."""
    figures = {}
    for contender in Contender:
        for index in range(CHURN_SEEDS):
            if run := parts.get(name := churn_part(contender, index)):
                figures[f"{name if index else contender}_goodput"] = run.goodput()
                figures[f"{name}_cpu_busy"] = run.busy_share
    for trace, run in traces_among(parts).items():
        name = TRACE_PREFIX + trace
        figures[f"{name}_goodput"] = run.goodput()
        figures[f"{name}_cpu_busy"] = run.busy_share
        figures[f"{name}_utilization"] = run.utilization()
        figures[f"{name}_steps_repeated"] = run.steps_lost()
    return figures


def figures_of(parts: Mapping[str, Timeline]) -> dict[str, float]:
    """Return the ratios first, and then what they are made of."""
    costs = _costs(parts)
    figures: dict[str, float] = {}
    for name, (ours, theirs) in RATIOS.items():
        if ours in costs and theirs in costs:
            figures[name] = ratio(median(costs[ours]), median(costs[theirs]))
            figures[f"{name}_worst"] = ratio(max(costs[ours]), min(costs[theirs]))
    figures |= _churn_ratios(parts)
    if traces := traces_among(parts):
        worst = min(traces.values(), key=Timeline.goodput)
        figures |= {"trace_goodput": worst.goodput(), "trace_cpu_busy": worst.busy_share, "traces": len(traces)}
    if "tessera_drain" in parts:
        figures["steps_lost_with_drain"] = parts["tessera_drain"].steps_lost()
    figures |= _exactness(parts)
    for part in parts.values():
        figures |= part.figures

    figures |= _goodputs(parts)
    for name, seconds in costs.items():
        figures |= {f"{name}_s": median(seconds), f"{name}_min_s": min(seconds), f"{name}_max_s": max(seconds)}
    for contender in Contender:
        if run := parts.get(f"{contender}_kill"):
            figures[f"{contender}_normal_step_s"] = run.normal_step_s(MAX_NODES)
    figures |= {f"{name}_restarts": run.survivor_restarts for name, run in parts.items() if run.survivor_restarts}
    return figures | {f"{name}_cpu_busy": run.busy_share for name, run in parts.items() if run.seconds}
