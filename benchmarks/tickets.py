"""How long it takes from the command `tessera join TICKET` to the newcomer's first counted microbatch.

The newcomer has a Ray cluster of its own and no training data. Its stage has a state of about 50 MB, which comes over
an uplink of 80 Mbit/s. A step takes 5 s, of which the newcomer needs a third to fetch its average.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.testbed.cluster import BenchCluster, bench_cluster
from benchmarks.testbed.cpu_usage import CpuUsage
from orchestrator.environment.installation.import_path import ROOT

RUN_ID = "with-a-ticket"
SETTINGS = [
    "codec.name=quantized",
    "consensus.check_share=0",
    "model.hidden_size=256",
    "model.num_layers=12",
    "model.num_heads=4",
    "model.num_kv_heads=2",
    "model.intermediate_size=704",
    "layout.stages=2",
    "layout.replicas=1",
    "layout.max_model_share=0.7",
    "layout.rebalance=false",
    "train.num_microbatches=32",
    "train.microbatch_size=1",
    "train.seq_len=64",
    "train.validate_every=0",
    "train.steps=100000",
    "emulate.up_mbps=80",
    "emulate.delay_ms=10",
    "emulate.tokens_per_s=400",
    "telemetry.wandb=disabled",
    "telemetry.progress=lines",
    "telemetry.ray_metrics=false",
]
PATIENCE_S = 280.0
TESSERA = [sys.executable, "-m", "orchestrator"]


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--install", action="store_true", help="begin with Python only: `scripts/join` in a new clone")
    parser.add_argument("set", nargs="*", metavar="section.key=value", help="settings of the run")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Start a run, join it, and return the figures."""
    cpu = CpuUsage()
    with bench_cluster() as bench, cpu:
        training = bench.start("simulate", [*SETTINGS, *given.set], RUN_ID)
        try:
            _wait(lambda: _counted(bench), "the first step")
            figures = _join(bench, install=given.install)
        finally:
            _end(training)
    return figures | {"cpu_busy": cpu.busy_share}


def _join(bench: BenchCluster, *, install: bool) -> dict[str, float]:
    ticket = subprocess.run(
        [*TESSERA, "ticket", RUN_ID, "--address", bench.address], check=True, capture_output=True, text=True
    )
    others = set(_counted(bench))
    home = {**os.environ, "XDG_STATE_HOME": str(bench.folder / "home")}
    home.pop("RAY_ADDRESS", None)
    settings = ["data.source=none", "emulate.delay_ms=10", f"telemetry.output={bench.folder / 'joined'}"]
    began = time.time()
    command = [*TESSERA, "join"]
    if install:
        subprocess.run(["git", "clone", "--quiet", ROOT, bench.folder / "clone"], check=True)
        command = [str(bench.folder / "clone" / "scripts" / "join")]
        home |= {"UV_NO_CACHE": "1", "PIP_NO_CACHE_DIR": "1", "PYTHONPATH": ""}
    joining = subprocess.Popen(
        [*command, ticket.stdout.split()[2], *settings, "telemetry.progress=lines"],
        env=home,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    try:
        _wait(lambda: set(_counted(bench)) - others, "the newcomer's first microbatch", joining)
        took = time.time() - began
    finally:
        _end(joining)
    report = json.loads((bench.folder / "joined" / RUN_ID / "report.json").read_text())
    reached = {event["kind"]: event["time"] - began for event in reversed(report["events"])}
    stages = {f"until_{kind}_s": reached[kind] for kind in ("stage", "fetched") if kind in reached}
    return {"join_to_first_gradient_s": took, **stages}


def _counted(bench: BenchCluster) -> dict[str, Any]:
    """Return who has counted microbatches in the newest step."""
    path: Path = bench.folder / RUN_ID / "metrics.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []  # the last line may be incomplete
    return dict(json.loads(lines[-1])["counted"]) if lines else {}


def _wait(condition: Callable[[], object], what: str, process: subprocess.Popen[str] | None = None) -> None:
    until = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > until or (process is not None and process.poll() is not None):
            output = _end(process) if process is not None else ""
            raise SystemExit(f"Waited in vain for {what}.\n{output[-3000:]}")
        time.sleep(0.1)


def _end(process: subprocess.Popen[str]) -> str:
    """End a command, and return its output. One in the background of a shell would ignore SIGINT."""
    for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):
        if process.poll() is None:
            process.send_signal(number)
            try:
                return process.communicate(timeout=40)[0]
            except subprocess.TimeoutExpired:
                continue
    return process.communicate(timeout=40)[0]
