"""The same fine-tuning of a real model by a real run with each type of frozen weights, and by peft with NF4."""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.finetune import peer
from benchmarks.large.runs import finished_run, lora_settings, own_cluster
from orchestrator.config.loading import load
from orchestrator.run.preparation.resolve import resolve_config

MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
TRAINING = ("layout.stages=2", "train.steps=10", "train.num_microbatches=2", "train.seq_len=64", "optimizer.lr=5e-4")
VALIDATION = ("train.validate_every=10", "train.validation_microbatches=12")


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the validation losses, and the largest difference to peft's training losses.

    The difference between bf16 and peft's NF4 is the control: it shows what a wrong quantisation would give.
    """
    settings = lora_settings(folder, MODEL, *TRAINING, *VALIDATION)
    theirs = list(peer.losses_of(resolve_config(load(None, settings))))
    figures = {}
    with own_cluster(folder) as cluster:
        for frozen, ending in (("nf4", ""), ("int8", "_of_int8"), ("bf16", "_of_bf16")):
            report = finished_run(cluster, [*settings, f"model.frozen={frozen}"], frozen)
            errors = (abs(step["loss"] - loss) for step, loss in zip(report["steps"], theirs, strict=True))
            figures[f"loss_error_vs_peft_nf4{ending}"] = max(errors)
            figures[f"validation_loss_{frozen}_before"] = report["validation"][0]["loss"]
            figures[f"validation_loss_{frozen}"] = report["validation"][-1]["loss"]
    return figures
