"""Llama-3.2-1B's shape in NF4: two stages with a thread each, beside peft with two threads. Both compute in fp32."""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from statistics import median

import torch

from benchmarks.finetune import peer
from benchmarks.large.runs import Usage, finished_run, lora_settings, own_cluster
from benchmarks.large.shapes import shape_of, write_model
from orchestrator.config.loading import load
from orchestrator.run.preparation.resolve import resolve_config

MICROBATCHES = 6
TOKENS = 64
TIMED = ("data.tokenizer=bytes", f"train.num_microbatches={MICROBATCHES}", f"train.seq_len={TOKENS}")
LAYOUT = ("layout.stages=2", "layout.layers_per_stage=[10,6]", "train.local_snapshot_interval=0")
"""The head computes as much as four layers."""


def measure(folder: Path, options: argparse.Namespace, **sizes: int) -> dict[str, float]:
    """Alternate between a step of peft and the second step of a real run; return the medians."""
    settings = lora_settings(folder, write_model(folder / "model", shape_of("llama-3.2-1b", **sizes)), *TIMED, *LAYOUT)
    torch.set_num_threads(peer.THREADS)
    theirs = iter(peer.losses_of(resolve_config(load(None, [*settings, f"train.steps={options.repeats + 1}"]))))
    next(theirs)
    ratios = []
    processor_ratios = []
    seconds = []
    for pair in range(options.repeats):
        began = time.time()
        used = time.process_time()
        next(theirs)
        their_s = time.time() - began
        their_processor_s = time.process_time() - used
        with Usage() as usage, own_cluster(folder) as cluster:
            steps = finished_run(cluster, [*settings, "train.steps=2"], f"pair{pair}")["steps"]
        seconds.append(steps[1]["time"] - steps[0]["time"])
        ratios.append(their_s / seconds[-1])
        processor_ratios.append(their_processor_s / usage.processor_s(steps[0]["time"], steps[1]["time"]))
    return {
        "speed_vs_peft_nf4": median(ratios),
        "speed_vs_peft_nf4_spread": max(ratios) - min(ratios),
        "speed_vs_peft_nf4_by_processor_time": median(processor_ratios),
        "tokens_per_s_1b": MICROBATCHES * TOKENS / median(seconds),
        "peak_memory_gb_1b": usage.peak_bytes / 1e9,
    }
