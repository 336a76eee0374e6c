"""scripts/bench preference [--only FIGURE ...] [--set section.key=value ...] [--output FOLDER]"""

from __future__ import annotations

import argparse
import math
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.finetune.mesh_runs import simulated
from benchmarks.preference.pairs import write_pairs
from orchestrator.config.loading import load
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.run.preparation.resolve import resolve_data

CLUB = str(RUN_CONFIGS / "club.yaml")
COMMON = (
    *("train.objective=dpo", "train.seq_len=36", "data.holdout=0.25"),
    *("mesh.profile=lan", "layout.max_model_share=0.6", "local.threads=1", "local.dtype=fp32"),
    *("telemetry.wandb=disabled", "telemetry.progress=lines"),
)
EXACT = (
    *("codec.name=dense", "model.frozen=model", "layout.stages=2", "layout.replicas=2", "train.steps=10"),
    *(
        "train.num_microbatches=2",
        "train.microbatch_size=2",
        "train.validate_every=0",
        "train.validation_microbatches=1",
    ),
    *("optimizer.lr=1e-4", "optimizer.schedule=constant", "optimizer.warmup_steps=0"),
)
TUNED = (
    *("layout.stages=3", "layout.replicas=1", "train.steps=24", "train.num_microbatches=2", "train.microbatch_size=10"),
    *("train.validate_every=24", "train.validation_microbatches=20", "optimizer.lr=5e-4"),
)


def beside_trl(folder: Path, common: Sequence[str], changed: Sequence[str]) -> dict[str, float]:
    """Train with two replicas a stage, kill one of the last stage, and compare the losses with TRL's."""
    from benchmarks.preference.peer import trl_steps  # imports torch

    config = resolve_data(load(CLUB, [*common, *EXACT]))
    first = config.train.scoring_length
    kill = f"faults=[kill stage-1/0 at step {first + 4} averaging]"
    report = simulated(["--config", CLUB, *common, *EXACT, kill], folder, "exact")
    ours = [one["loss"] for one in report["steps"][first:]]
    theirs = [one["loss"] for one in trl_steps(config)]
    return {
        "dpo_loss_error_vs_trl": max(abs(one - other) for one, other in zip(ours, theirs, strict=True)),
        "dpo_loss_error_without_training": max(abs(one - math.log(2)) for one in theirs),
        "faults_injected": sum(event["kind"] == "fault" for event in report["events"]),
    }


def accuracy(folder: Path, common: Sequence[str], changed: Sequence[str]) -> dict[str, float]:
    """Tune in three stages with 8 bits, and without a codec. 100 pairs are held out."""
    figures = {}
    for suffix, codec in (("", ["codec.name=quantized"]), ("_dense", ["codec.name=dense"])):
        settings = ["--config", CLUB, *common, *TUNED, *changed, *codec]
        before, *_, after = simulated(settings, folder, f"tuned{suffix}")["validation"]
        figures[f"held_out_accuracy_before{suffix}"] = before["accuracy"]
        figures |= {f"held_out_{name}{suffix}": after[name] for name in ("accuracy", "margin", "loss")}
    return figures


PARTS = {"dpo_loss_error_vs_trl": beside_trl, "held_out_accuracy": accuracy}


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench preference`."""
    command.add_argument("--only", nargs="+", choices=PARTS, default=[*PARTS], metavar="FIGURE", help=", ".join(PARTS))
    command.add_argument("--set", nargs="+", default=[], metavar="SETTING", help="for the runs of held_out_accuracy")
    command.add_argument("--output", metavar="FOLDER", help="keep the pairs and the reports there")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as temporary:
        (folder := Path(given.output or temporary).absolute()).mkdir(parents=True, exist_ok=True)
        common = [*COMMON, f"data.source={write_pairs(folder / 'pairs.jsonl')}"]
        return {name: value for part in given.only for name, value in PARTS[part](folder, common, given.set).items()}
