"""A mesh against the same training by `reference` and by torch.distributed.pipelining, on the same cores."""

from __future__ import annotations

import argparse
import importlib
import json
import math
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean, median, stdev

from rich.progress import Progress, track

from benchmarks.pipeline.turns import Contender
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.run.preparation.resolve import resolve_config
from sharding.plan.flops import backward_cost, forward_flops
from sharding.plan.partition import whole_stage

PIPELINE = [
    "model.preset=tiny-1.5m",
    "model.hidden_size=256",
    "model.num_heads=8",
    "model.num_kv_heads=4",
    "model.intermediate_size=704",
    "layout.stages=2",
    "layout.replicas=1",
    "consensus.check_share=0",
    "codec.name=dense",  # as the peers, so that the losses can be compared
    "local.threads=1",
    "layout.max_model_share=0.7",
    "train.num_microbatches=16",
    "train.microbatch_size=4",
    "train.seq_len=256",
    "train.validate_every=0",
    "telemetry.wandb=disabled",
    "telemetry.progress=lines",
]
MESH = "pipeline"
LAYERS = {"torch_pipelining": "tessera", "torch_transformers": "transformers"}
"""Peer -> whose layers it computes with."""
OTHERS = (*LAYERS, "reference")
ACTORS = "actors"
STEPS_PER_REPEAT = 3
MATRIX = 2048


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("set", nargs="*", metavar="section.key=value")
    parts = (*OTHERS, ACTORS)
    parser.add_argument("--only", nargs="*", choices=parts, default=parts, help="what to measure beside the mesh")


def run(options: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # or stopped processes would stay for ever
    settings = [*PIPELINE, f"train.steps={1 + STEPS_PER_REPEAT * options.repeats}", *options.set]
    config = resolve_config(load(None, settings))
    if config.train.steps < 2:
        raise SystemExit("train.steps must be 2 or more, because the first step is not measured.")
    model = config.model
    names = [*(name for name in OTHERS if name in options.only), MESH]
    if model.is_pretrained or model.block or model.family != "llama":
        names = [name for name in names if LAYERS.get(name) != "transformers"]
    importlib.import_module("torch")  # now, and not while the mesh is stopped
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder, ExitStack() as stack:
        contenders = {}
        for name in track(names, "Starts", transient=True):  # the mesh is last: it must not be stopped for long
            contenders[name] = stack.enter_context(_start(name, settings, config, Path(folder)))
            contenders[name].warm_up()
        peak = _take_turns(list(contenders.values()), config)
        seconds = {name: one.step_seconds() for name, one in contenders.items()}
        losses = {name: [step["loss"] for step in one.steps()] for name, one in contenders.items()}
        cores = {f"{name}_busy_cores": one.busy_cores() for name, one in contenders.items()}
    for name, steps in seconds.items():
        sys.stdout.write(f"{name}: seconds a step: {' '.join(f'{one:.2f}' for one in steps)}\n")
    return figures_of(seconds, losses, config, peak) | cores | (measure_actors() if ACTORS in options.only else {})


def _start(name: str, settings: Sequence[str], config: RunConfig, folder: Path) -> Contender:
    if name in LAYERS:
        peer = ["-m", "benchmarks.pipeline.peer", LAYERS[name]]
        stages = range(config.layout.stages)
        return Contender([[*peer, str(stage), str(folder / name), *settings] for stage in stages], folder / name)
    command, written = ("simulate", "bench") if name == MESH else ("reference", "bench-reference")
    arguments = ["-m", "orchestrator", command, *settings, f"telemetry.output={folder}", "run_id=bench"]
    return Contender([arguments], folder / written)


def _take_turns(contenders: Sequence[Contender], config: RunConfig) -> float:
    """Let all train to their end; return the FLOP/s of a large matrix product, which takes turns with them."""
    import torch

    torch.set_num_threads(config.layout.stages * config.layout.replicas * config.local.threads)
    matrix = torch.rand(MATRIX, MATRIX)
    product = torch.zeros(MATRIX, MATRIX)
    seconds = []
    with Progress(transient=True, auto_refresh=False) as progress:
        task = progress.add_task("Steps", total=config.train.steps * len(contenders))
        while True:
            began = time.perf_counter()
            torch.mm(matrix, matrix, out=product)
            seconds.append(time.perf_counter() - began)
            time.sleep(0.05)  # its threads still spin
            progress.update(task, completed=sum(len(one.steps()) for one in contenders), refresh=True)
            if not (training := [one for one in contenders if len(one.steps()) < config.train.steps]):
                return 2 * MATRIX**3 / median(seconds)
            for one in training:
                one.take_turn()


def figures_of(
    seconds: Mapping[str, Sequence[float]], losses: Mapping[str, Sequence[float]], config: RunConfig, peak: float
) -> dict[str, float]:
    """Compare each contender with the mesh. `_error` is the standard error of a ratio, from those of single steps."""
    model = config.model
    train = config.train
    ours = fmean(seconds[MESH])
    sequences = train.num_microbatches * train.microbatch_size
    whole = whole_stage(model)
    flops = sequences * forward_flops(model, whole, train.seq_len) * (1 + backward_cost(model, whole, train.seq_len))
    figures = {}
    for name in (name for name in seconds if name != MESH):
        differences = [theirs - one for theirs, one in zip(seconds[name], seconds[MESH], strict=False)]
        figures[f"pipeline_vs_{name}"] = fmean(seconds[name]) / ours
        if len(differences) > 1:
            figures[f"pipeline_vs_{name}_error"] = stdev(differences) / ours / math.sqrt(len(differences))
        figures[f"loss_difference_{name}"] = max(abs(a - b) for a, b in zip(losses[name], losses[MESH], strict=False))
    speeds = {f"{name}_tokens_per_s": sequences * train.seq_len / fmean(steps) for name, steps in seconds.items()}
    return figures | speeds | {"matmul_share": flops / ours / peak, "matmul_gflops": peak / 1e9}


def measure_actors() -> dict[str, float]:
    """Return the MB/s of 16 MiB tensors between two actors, and the ms that a shard call adds to its computation."""
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.pipeline.actor_overhead"], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(f"the measurement of the actors failed:\n{done.stdout}{done.stderr}")
    figures: dict[str, float] = json.loads(done.stdout.strip().splitlines()[-1])
    return figures
