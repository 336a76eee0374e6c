"""Benchmarks. They print figures and check no thresholds.

scripts/bench pipeline [--json PATH] [--repeats N] [section.key=value ...]
scripts/bench membership [--nodes N] [--kill K] [--simulate] [--json PATH] [--repeats N]
scripts/bench elastic [--steps N] [--json PATH], or with --grid, --partitions, --kills MINUTES, --memory FAILURES
scripts/bench checkpoint [--json PATH]
scripts/bench data [--mbytes N] [--only SHAPE ...] [--tokenizer NAME] [--json PATH]
scripts/bench plan [--json PATH] [--only TEXT] [--no-runs]
scripts/bench wan [--virtual] [--only FIGURE ...] [--set section.key=value ...] [--json PATH]
scripts/bench hostile [--only flood|dials|memory|proofs|mutations] [--json PATH]
scripts/bench homes [--run | --large] [--mbytes N] [--json PATH] [--repeats N]
scripts/bench codecs [--short | --search] [--codec NAME] [--json PATH]
scripts/bench averaging [--only scratch|finetuning|loopback] [--set averaging.key=value ...] [--json PATH]
scripts/bench drift [--codec NAME] [--json PATH]
scripts/bench finetune [--only FIGURE ...] [--repeats N] [--json PATH]
scripts/bench tickets [--json PATH] [section.key=value ...]
scripts/bench soak [--steps N] [--output FOLDER] [--json PATH]
scripts/bench local [--only FIGURE ...] [--json PATH]
scripts/bench gpu [--preset PRESET ...] [--device cpu|pretended] [--json PATH]
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks import checkpoint, corpus, elastic, tickets
from benchmarks.averaging import command as averaging
from benchmarks.codecs import command as codecs
from benchmarks.devices import gpu, local
from benchmarks.drift import command as drift
from benchmarks.finetune import command as finetune
from benchmarks.homes import links as homes
from benchmarks.hostile import measure as hostile
from benchmarks.membership import processes
from benchmarks.plan import command as plan
from benchmarks.soak import command as soak
from benchmarks.wan import command as wan
from orchestrator.config.old_settings import renamed_arguments
from orchestrator.run.local.local_cluster import worker_python_path

PIPELINE = [
    "model.preset=tiny-1.5m",
    "model.hidden_size=256",
    "model.num_heads=8",
    "model.num_kv_heads=4",
    "model.intermediate_size=704",
    "layout.stages=2",
    "layout.replicas=1",
    "local.threads=1",
    "layout.max_model_share=0.7",
    "train.steps=5",
    "train.num_microbatches=16",
    "train.microbatch_size=4",
    "train.seq_len=256",
    "train.validate_every=0",
    "telemetry.wandb=disabled",
    "telemetry.progress=lines",
]
BENCHMARKS = {
    "membership": processes,
    "elastic": elastic,
    "checkpoint": checkpoint,
    "data": corpus,
    "plan": plan,
    "wan": wan,
    "codecs": codecs,
    "averaging": averaging,
    "drift": drift,
    "finetune": finetune,
    "hostile": hostile,
    "homes": homes,
    "local": local,
    "gpu": gpu,
    "tickets": tickets,
    "soak": soak,
}
"""The other benchmarks: modules with the functions `options` and `run`."""
WARM_UP = 2
"""Steps at the beginning of each run that are not measured."""


def tokens_per_s(report: dict[str, Any]) -> float:
    """Return the median speed of the steps after the warm-up."""
    steps = report["steps"][WARM_UP:]
    return float(median(step["tokens"] / step["seconds"] for step in steps))


def run_once(command: str, settings: Sequence[str], folder: Path, run_id: str) -> dict[str, Any]:
    """Run a `tessera` command to its end and return its report."""
    arguments = [sys.executable, "-m", "orchestrator", command, *settings]
    done = subprocess.run(
        [*arguments, f"telemetry.output={folder}", f"run_id={run_id}"],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise SystemExit(f"{command} failed:\n{done.stdout}{done.stderr}")
    name = f"{run_id}-reference" if command == "reference" else run_id
    report: dict[str, Any] = json.loads((folder / name / "report.json").read_text())
    return report


def pipeline(settings: Sequence[str], repeats: int) -> dict[str, float]:
    """Compare two stages with one torch thread each to one process with all cores, in alternating runs."""
    ratios: list[float] = []
    mesh: list[float] = []
    plain: list[float] = []
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as name:
        for repeat in range(repeats):
            for command, speeds in (("reference", plain), ("simulate", mesh)):
                report = run_once(command, [*PIPELINE, *settings], Path(name), f"bench{repeat}")
                speeds.append(tokens_per_s(report))
            ratios.append(mesh[-1] / plain[-1])
    link, hop = measure_actors()
    return {
        "pipeline_vs_reference": median(ratios),
        "pipeline_tokens_per_s": median(mesh),
        "reference_tokens_per_s": median(plain),
        "actor_overhead_ms_per_hop": hop,
        "link_mb_per_s": link,
    }


def measure_actors() -> tuple[float, float]:
    """Return (MB/s of 16 MiB tensors between two actors, ms that a shard call adds to its computation)."""
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.actor_overhead"], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(f"the measurement of the actors failed:\n{done.stdout}{done.stderr}")
    figures = json.loads(done.stdout.strip().splitlines()[-1])
    return float(figures["link_mb_per_s"]), float(figures["actor_overhead_ms_per_hop"])


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a benchmark, print a table and write the figures."""
    parser = argparse.ArgumentParser(prog="scripts/bench", description="Run a benchmark and print its figures.")
    names = parser.add_subparsers(dest="name", required=True)
    commands = {name: names.add_parser(name) for name in ("pipeline", *BENCHMARKS)}
    for command in commands.values():
        command.add_argument("--json", metavar="FILE", help="write the figures to this file")
        command.add_argument("--repeats", type=int, default=3, metavar="N", help="number of repetitions")
    commands["pipeline"].add_argument("set", nargs="*", metavar="section.key=value")
    for name, benchmark in BENCHMARKS.items():
        benchmark.options(commands[name])
    options = parser.parse_args(arguments)
    os.environ["PYTHONPATH"] = worker_python_path()  # the processes of a benchmark find this package in any folder
    if getattr(options, "set", None):  # they override the benchmark's own settings, which have today's names
        options.set, warning = renamed_arguments(options.set)
        sys.stderr.write(warning)
    if options.name == "pipeline":
        figures = pipeline(options.set, options.repeats)
    else:
        figures = BENCHMARKS[options.name].run(options)
    table = Table("figure", "value", title=f"bench {options.name} ({os.cpu_count()} cores)")
    for figure, value in figures.items():
        small = 0 < abs(value) < 0.001
        table.add_row(figure, f"{value:.1e}" if small else f"{value:.3f}" if value < 100 else f"{value:,.0f}")
    Console().print(table)
    if options.json:
        Path(options.json).write_text(json.dumps({"figures": figures}, indent=1) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
