"""The cost of failures: a run in which one participant is always missing, compared to an undisturbed run.

scripts/bench elastic           all figures of that comparison
scripts/bench elastic --grid    every kind of fault in every phase; `--docs FILE` updates the table in FILE
scripts/bench elastic --partitions, --kills MINUTES, --memory FAILURES
"""

from __future__ import annotations

import argparse
from itertools import pairwise
from statistics import median
from typing import Any

from benchmarks.memory_growth import measure_memory_growth
from benchmarks.testbed.cluster import PHASES, SMALL_MODEL, bench_cluster, step_durations
from benchmarks.testbed.cpu_usage import CpuUsage
from benchmarks.testbed.verify import relative_error, steps_lost

PACE = ["emulate.tokens_per_s=110", "train.num_microbatches=16"]
"""A replica takes 0.6 s for a microbatch of 64 tokens, and an undisturbed step takes a little more than 4 s."""
KILL_INTERVAL = 5
"""Steps between kills. A killed participant is missing for as long."""


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--grid", action="store_true", help="inject every kind of fault in every phase")
    parser.add_argument("--cells", default="", metavar="REGEX", help="with --grid: only cells whose name matches")
    parser.add_argument(
        "--docs",
        metavar="FILE",
        help="with --grid: write the table into this file",
    )
    parser.add_argument("--steps", type=int, default=60, help="length of the run")
    parser.add_argument(
        "--memory", type=int, default=0, metavar="FAILURES", help="memory growth over this many failures"
    )
    parser.add_argument(
        "--partitions", action="store_true", help="partition 9 participants into 5 and 4, and into 3, 3 and 3"
    )
    parser.add_argument("--kills", type=float, default=0, metavar="MINUTES", help="kill random processes for this long")
    parser.add_argument("--trace", metavar="FILE", help="replay a trace, `milliseconds,add|remove,node`")
    parser.add_argument("--simulate", action="store_true", help="with --trace: in virtual time (required)")
    parser.add_argument(
        "--unattended",
        action="store_true",
        help="with --trace: a store, rollback, and removal of lost voters after two minutes, by an owner whose "
        "own machine is never lost",
    )
    parser.add_argument("--hours", type=float, default=0.0, help="with --trace: replay only this many hours")
    parser.add_argument("--join", action="store_true", help="a participant joins, with a large state and slow links")
    parser.add_argument("--imbalance", action="store_true", help="rebalance stages of five replicas and one")
    parser.add_argument("--seed", type=int, default=0, help="seed of random choices")
    parser.add_argument("set", nargs="*", metavar="section.key=value")


def kill_schedule(steps: int) -> list[str]:
    """Return kills at regular intervals that cover all stages, replicas and phases, and the leader."""
    away = 4.4 * KILL_INTERVAL
    faults = []
    for number, step in enumerate(range(KILL_INTERVAL, steps - KILL_INTERVAL, KILL_INTERVAL)):
        who = "leader" if number % 4 == 3 else f"stage-{number % 3}/{(number // 3) % 3}"
        faults.append(f"kill {who} {away:.0f}s at step {step} {PHASES[number % len(PHASES)]}")
    return faults


def recovery_times(report: dict[str, Any], undisturbed_s: float) -> list[float]:
    """Return the seconds from each kill to the next commit, minus the duration of an undisturbed step."""
    commits = [step["time"] for step in report["steps"]]
    kills = [event["time"] for event in report["events"] if event["kind"] == "fault"]
    later = [min((at for at in commits if at > kill), default=kill) - kill for kill in kills]
    return [max(0.0, seconds - undisturbed_s) for seconds in later]


def compare_to_undisturbed(given: argparse.Namespace) -> dict[str, float]:
    """Measure recovery times, goodput, and the error of the losses."""
    settings = [*SMALL_MODEL, *PACE, f"train.steps={given.steps}", *given.set]
    with bench_cluster() as bench:
        reference = bench.run("reference", settings, "plain")
        cpu = CpuUsage()
        with cpu:
            undisturbed = bench.run("simulate", settings, "undisturbed")
        bench.count_orphans()
        schedule = kill_schedule(given.steps)
        with cpu:
            disturbed = bench.run("simulate", [*settings, f"faults=[{', '.join(schedule)}]"], "disturbed")
        orphans = bench.count_orphans()
    undisturbed_s = median(step_durations(undisturbed))
    times = step_durations(disturbed)
    recovered = recovery_times(disturbed, undisturbed_s)
    all_participants = len(undisturbed["participants"])
    reduced = [
        after["time"] - before["time"]
        for before, after in pairwise(disturbed["steps"])
        if len(after["hashes"]) < all_participants and len(before["hashes"]) < all_participants
    ]
    return {
        "max_relative_loss_error": max(relative_error(run, reference) for run in (undisturbed, disturbed)),
        "steps_lost": steps_lost(disturbed, given.steps),
        "kills": len(recovered),
        "recovery_s_p50": median(recovered),
        "recovery_s_max": max(recovered),
        "goodput_vs_undisturbed": sum(step_durations(undisturbed, 0)) / sum(step_durations(disturbed, 0)),
        "goodput_bound": undisturbed_s / median(reduced or times),
        "orphan_processes": orphans,
        "undisturbed_step_s": undisturbed_s,
        "cpu_busy": cpu.busy_share,
    }


def commit_overhead(given: argparse.Namespace) -> dict[str, float]:
    """Return the share of a step in which no microbatch is computed, with round trips of 40 ms."""
    settings = [*SMALL_MODEL, *PACE, "emulate.delay_ms=20", "train.steps=12", *given.set]
    with bench_cluster() as bench:
        report = bench.run("simulate", settings, "far")
    whole = report["steps"][-1]["time"] - report["steps"][1]["time"]
    return {"commit_overhead_ratio": 1 - sum(step["work_seconds"] for step in report["steps"][2:]) / whole}


def run(given: argparse.Namespace) -> dict[str, float]:
    """Run the benchmark that the options select."""
    if given.grid:
        from benchmarks.fault_grid import grid

        return grid(given)
    if given.partitions or given.kills:
        from benchmarks.partitions_and_kills import kills, partitions

        return partitions(given) if given.partitions else kills(given)
    if given.join:
        from benchmarks.join import join

        return join(given)
    if given.trace or given.imbalance:
        from benchmarks.rebalance import imbalance, trace

        return trace(given) if given.trace else imbalance(given)
    if given.memory:
        return measure_memory_growth(given, given.memory)
    return {**compare_to_undisturbed(given), **commit_overhead(given), **measure_memory_growth(given, 105)}
