"""What FP8 products cost in validation loss: a small model trains in bf16 and in emulated FP8, with three seeds.

Each training is a run of `tessera.testing.simulate` on the text of `scripts/bench quality`. The two of a seed begin
with the same weights and read the same tokens. The control is the spread between the seeds in bf16.

    scripts/bench local --only fp8_loss [--folder benchmarks/data] [--stored]
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.quality.training import speeches
from benchmarks.result_cache import PUBLISHED, ResultCache
from tessera.testing import simulate

SEEDS = (0, 1, 2)
STEPS = 300
RUN = (
    *("layout.stages=1", "layout.replicas=1", "layout.max_model_share=1", "local.device=cpu", "local.threads=1"),
    *("model.preset=tiny-1.5m", "model.num_layers=2", "data.tokenizer=bytes", "train.seq_len=64"),
    *("train.microbatch_size=16", "train.num_microbatches=1", "train.validate_every=150"),
    *("train.validation_microbatches=16", "train.local_snapshot_interval=0"),
)
FOLDER = "fp8"
"""The results are in a folder of this name."""


class WideProducts(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Multiplies bf16 matrices in fp32 and rounds the result, as a GPU does.

    A CPU without instructions for bf16 would take ten times as long.
    """

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.mm.default and args[0].dtype is torch.bfloat16:
            return (args[0].float() @ args[1].float()).bfloat16()
        if func is torch.ops.aten.addmm_.default and args[0].dtype is torch.bfloat16:
            return args[0].copy_(torch.addmm(*(matrix.float() for matrix in args), **(kwargs or {})))
        return func(*args, **(kwargs or {}))


def train(settings: list[str]) -> dict[str, Any]:
    """Return the validation losses of one training, of which the last is that of its final weights."""
    began = time.process_time()
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder), WideProducts():  # type: ignore[no-untyped-call]
        result = simulate(None, [*settings, f"data.source={speeches()}"])
    losses = [step.validation_loss for step in result.steps if step.validation_loss is not None]
    return {"validation_losses": [*losses, result.validation_loss], "cpu_seconds": round(time.process_time() - began)}


def measure(folder: Path, given: argparse.Namespace) -> dict[str, float]:
    """Train what `--folder` lacks, and return the figures in nats."""
    results = given.folder or (PUBLISHED if given.stored else folder)
    cache = ResultCache(results.resolve() / FOLDER, show_stored=given.stored)
    losses: dict[str, list[float]] = {"bf16": [], "fp8": []}
    for seed in SEEDS:
        for dtype, of_seeds in losses.items():
            settings = [*RUN, f"train.steps={STEPS}", f"train.seed={seed}", f"local.dtype={dtype}"]
            training = cache.get(f"{dtype}-seed-{seed}", settings, partial(train, settings))
            of_seeds.append(training["validation_losses"][-1])
            sys.stderr.write(f"Seed {seed} in {dtype}: validation loss {of_seeds[-1]:.4f}\n")
    cache.report()
    excess = [in_fp8 - in_bf16 for in_fp8, in_bf16 in zip(losses["fp8"], losses["bf16"], strict=True)]
    return {
        "validation_bf16": fmean(losses["bf16"]),
        "validation_fp8": fmean(losses["fp8"]),
        "fp8_excess_loss": fmean(excess),
        "fp8_excess_loss_stdev": stdev(excess),
        "bf16_seed_stdev": stdev(losses["bf16"]),
    }
