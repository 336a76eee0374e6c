"""Runs small simulations with emulated devices and connections, and compares their steps with the predicted ones."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import pairwise
from statistics import median
from typing import Any

from benchmarks.plan.compared_step import ComparedStep
from benchmarks.testbed.cluster import bench_cluster, step_durations
from benchmarks.testbed.cpu_usage import CpuUsage
from orchestrator.config.loading import load
from orchestrator.planning.layouts.forecasts import LayoutForecasts
from orchestrator.planning.run_plan import configured_run

COMMON = [
    "codec.name=quantized",
    "consensus.check_share=0",
    "model.hidden_size=64",
    "model.num_layers=8",
    "model.num_heads=4",
    "model.num_kv_heads=2",
    "model.intermediate_size=96",
    "layout.replicas=1",
    "layout.max_model_share=1.0",
    "train.steps=7",
    "train.microbatch_size=4",
    "train.seq_len=64",
    "train.num_microbatches=12",
    "train.validate_every=0",
    "train.local_snapshot_interval=0",
    "telemetry.wandb=disabled",
    "telemetry.progress=lines",
    "telemetry.ray_metrics=false",
]
"""Devices are emulated at a speed that leaves most of the processors idle."""

LOCAL_STEPS = ["averaging.interval=4", "averaging.growth=0", "train.steps=16"]
RUNS: dict[str, list[str]] = {
    "2 stages, compute": ["layout.stages=2", "emulate.tokens_per_s=1200"],
    "4 stages, compute": ["layout.stages=4", "emulate.tokens_per_s=1200", "emulate.delay_ms=20"],
    "4 stages, slow links, int8": [
        "layout.stages=4",
        "emulate.tokens_per_s=2000",
        "emulate.up_mbps=1",
        "emulate.down_mbps=2",
        "emulate.delay_ms=25",
    ],
    "3 stages, slow links, dense": [
        "layout.stages=3",
        "codec.name=dense",
        "emulate.tokens_per_s=1500",
        "emulate.up_mbps=3",
        "emulate.down_mbps=3",
    ],
    "3 stages, slow links, int4": [
        "layout.stages=3",
        "codec.forward=int4",
        "codec.backward=int4",
        "emulate.tokens_per_s=2000",
        "emulate.up_mbps=0.5",
        "emulate.delay_ms=25",
    ],
    "3 stages of 2, slow links, transform": [
        "layout.stages=3",
        "layout.replicas=2",
        "codec.name=transform",
        "emulate.tokens_per_s=800",
        "emulate.up_mbps=2",
        "emulate.delay_ms=25",
    ],
    "5 stages, long delay": [
        "layout.stages=5",
        "train.max_in_flight=2",
        "emulate.tokens_per_s=2000",
        "emulate.delay_ms=100",
    ],
    "2 stages of 2, averaging": [
        "layout.stages=2",
        "layout.replicas=2",
        "emulate.tokens_per_s=800",
        "emulate.up_mbps=4",
        "emulate.down_mbps=4",
        "emulate.delay_ms=20",
    ],
    "3 stages of 2, unlike speeds": [
        "layout.stages=3",
        "layout.replicas=2",
        "train.num_microbatches=24",
        "emulate.tokens_per_s=800",
        "emulate.up_mbps=20",
        "emulate.overrides=[{who: stage-0/1, tokens_per_s: 400}, {who: stage-2/0, tokens_per_s: 1200}]",
    ],
    "2 stages of 2, local steps": [
        *LOCAL_STEPS,
        "layout.stages=2",
        "layout.replicas=2",
        "emulate.tokens_per_s=800",
        "emulate.up_mbps=2",
        "emulate.delay_ms=20",
    ],
    "2 stages of 3, local steps, 4 bits, a slow uplink": [
        *LOCAL_STEPS,
        "averaging.bits=4",
        "layout.stages=2",
        "layout.replicas=3",
        "codec.name=transform",
        "emulate.tokens_per_s=400",
        "emulate.up_mbps=2",
        "emulate.delay_ms=25",
        "emulate.overrides=[{who: stage-1/0, up_mbps: 0.6}]",
    ],
    "uneven layers": [
        "layout.stages=3",
        "layout.layers_per_stage=[1,5,2]",
        "train.microbatch_size=2",
        "train.num_microbatches=24",
        "emulate.tokens_per_s=1000",
        "emulate.overrides=[{who: stage-1, tokens_per_s: 700, up_mbps: 2}]",
    ],
}
"""Name -> settings. Each is limited by something else."""


def predicted_seconds(settings: Sequence[str]) -> float:
    """Return how long a step of a run with emulated speeds takes."""
    config = load(None, settings)
    participants, layout = configured_run(config, lambda participants: 0.0)
    return LayoutForecasts(config, participants).forecast(layout).forecast.seconds


def measured_seconds(report: dict[str, Any]) -> float:
    """Return the median duration of a step; with local steps, a step's share of a round after the first."""
    ends = {step["round"][1]: step["time"] for step in report["steps"] if "round" in step}
    shares = [(ended - began) / (stop - start) for (start, began), (stop, ended) in pairwise(ends.items())]
    return median(shares or step_durations(report))


def compare(only: str) -> dict[str, float]:
    """Run all simulations whose name contains `only`, and return the figures."""
    found = dict[str, ComparedStep]()
    reports = []
    cpu = CpuUsage()
    with bench_cluster() as bench:
        for number, (name, settings) in enumerate((name, one) for name, one in RUNS.items() if only in name):
            settings = [*COMMON, *settings]
            with cpu:
                report = bench.run("simulate", settings, f"plan{number}", seconds=300)
            reports.append(report)
            run = found[name] = ComparedStep(predicted_seconds(settings), measured_seconds(report))
            sys.stderr.write(f"{name}: {run}\n")
    errors = [run.error for run in found.values()]
    busy = cpu.busy_share_in_steps(reports)
    return {"plan_error_p50": median(errors), "plan_error_max": max(errors), "cpu_busy_share": busy}
