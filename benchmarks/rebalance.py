"""Benchmarks of rebalancing: a trace of real machines, and stages with unequal numbers of replicas.

scripts/bench elastic --trace FILE --simulate [--unattended], --imbalance
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.testbed.cluster import SMALL_MODEL, bench_cluster, step_durations
from benchmarks.testbed.verify import find_problems
from orchestrator.config.scenarios.trace import read_trace
from tests.worlds.elastic.trace_replay import Replay, TraceSetting

QUIET_STEPS = 100
"""Steps after the rebalancing in which no participant should move."""
REPLICAS = 5


def trace(given: argparse.Namespace) -> dict[str, float]:
    """Replay a trace in virtual time. Raises ValueError if the file is not a trace."""
    if not given.simulate:
        raise ValueError("--trace needs --simulate: traces are only replayed in virtual time.")
    lines = read_trace(Path(given.trace))
    setting = TraceSetting(seed=given.seed or 1, unattended=getattr(given, "unattended", False))
    result = Replay(lines, setting, given.hours).run(_say)
    if result.outcome:
        _say(f"At the end of the trace, the run is paused: {result.outcome}.")
    return {
        "hours": result.seconds / 3600,
        "mean_participants": result.mean_machines,
        "goodput_vs_undisturbed": result.goodput,
        "utilisation": result.utilisation,
        "commits": float(result.commits),
        "stalls_over_60s": float(result.stalls),
        "moves": float(result.moves),
        "stage_empty_s": result.empty_s,
        "longest_commit_gap_s": result.longest_gap_s,
        "longest_stall_s": result.longest_stall_s,
        "stalls_over_300s": float(result.long_stalls),
        "too_few_machines_s": result.too_few_s,
        "removals": float(result.removals),
        "rollbacks": float(result.rollbacks),
        "repeated_steps": float(result.repeated_steps),
    }


def _say(text: str) -> None:
    sys.stderr.write(f"{text}\n")


def imbalance(given: argparse.Namespace) -> dict[str, float]:
    """Remove four of five replicas of one stage, and measure how the mesh rebalances."""
    steps = 12 + QUIET_STEPS + 40
    settings = [
        *SMALL_MODEL,
        "layout.stages=2",
        f"layout.replicas={REPLICAS}",
        "layout.max_model_share=1.0",
        "optimizer.lr=0.03",
        "train.num_microbatches=24",
        "emulate.tokens_per_s=400",
        f"train.steps={steps}",
        *given.set,
    ]
    churn = ", ".join(f"remove stage-1/{number} at step 6" for number in range(1, REPLICAS))
    with bench_cluster() as bench:
        reference = bench.run("reference", settings, "plain")
        report = bench.run("simulate", [*settings, f"churn=[{churn}]"], "uneven", seconds=1800)
        orphans = bench.count_orphans()
        balanced = [f"layout.replicas={(REPLICAS + 1) // 2}", "train.steps=15"]
        even = bench.run("simulate", [*settings, *balanced], "even")
    return _rebalanced(report, median(step_durations(even))) | {
        "problems": float(len(find_problems(report, reference, steps, 24))),
        "orphan_processes": float(orphans),
    }


def _rebalanced(report: dict[str, Any], even_s: float) -> dict[str, float]:
    """Return the speedup by rebalancing, and the moves. `even_s`: seconds per step of a run that begins balanced."""
    sizes = [_sizes(step) for step in report["steps"]]
    moved = [event for event in report["events"] if event["kind"] == "moves"]
    times = step_durations(report, 0)
    uneven = [time for time, size in zip(times, sizes[1:], strict=True) if size == (REPLICAS, 1)]
    even = [time for time, size in zip(times, sizes[1:], strict=True) if size[0] == size[1] == (REPLICAS + 1) // 2]
    last = max((event["time"] for event in moved), default=0.0)
    quiet = sum(step["time"] > last for step in report["steps"])
    ratio = median(uneven) / median(even) if uneven and even else 0.0
    return {
        "rebalanced_throughput_ratio": ratio,
        "even_split_gives": median(uneven) / even_s if uneven else 0.0,
        "moves": float(len(moved)),
        "steps_since_last_move": float(quiet),
    }


def _sizes(step: dict[str, Any]) -> tuple[int, int]:
    stages = list(step["stages"].values())
    return stages.count(0), stages.count(1)
