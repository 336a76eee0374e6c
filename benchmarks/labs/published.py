"""The plan of one box beside published trainers, each time with the settings of the published run."""

from __future__ import annotations

import argparse
from dataclasses import dataclass, replace
from pathlib import Path

from orchestrator.config.loading import load
from orchestrator.planning.layouts.forecasts import LayoutForecasts, RunLayout
from orchestrator.planning.machines.box import Box
from orchestrator.planning.machines.known_cards import GPUS, GpuName, bus_of, card_of, training_flops, usable_gib
from orchestrator.planning.machines.participant import PlannedParticipant
from sharding.plan.splits import Degrees

LLAMA_8B = ("model.preset=8b", "model.vocab_size=128256", "train.seq_len=8192")
QWEN_7B = (
    *("model.num_layers=28", "model.hidden_size=3584", "model.intermediate_size=18944", "model.vocab_size=152064"),
    *("model.num_heads=28", "model.num_kv_heads=4", "train.seq_len=1024"),
)


@dataclass(frozen=True)
class PublishedRun:
    """A training in bf16 whose weights are sharded over all cards, as with ZeRO 3."""

    tokens_per_s: float
    gpu: GpuName
    cards: int
    settings: tuple[str, ...]
    sequences: int
    """Those of a microbatch, on all cards together."""
    microbatches: int = 1
    offloads: bool = False
    memory_gib: float = 0.0
    gb_per_s: float = 0.0
    """These two are 0 for the usual model of the card."""


RUNS = {
    # github.com/pytorch/torchtitan, docs/performance.md: eager, with selective activation checkpointing.
    "torchtitan_a100": PublishedRun(8 * 2973, "a100", 8, LLAMA_8B, 8),
    # These cards had HBM2e, and were limited to 500 W, which the plan does not know.
    "torchtitan_h100": PublishedRun(8 * 5762, "h100", 8, LLAMA_8B, 16, memory_gib=96, gb_per_s=2400),
    # github.com/IST-DASLab/llmq, README.md: kernels of its own, with offload, and every block recomputed.
    "llmq_rtx_4090": PublishedRun(
        7000, "rtx-4090", 4, (*QWEN_7B, "local.activation_checkpointing=true"), 32, 16, offloads=True
    ),
}


def planned_tokens_per_s(run: PublishedRun) -> float:
    """Return the plan's speed for a run's box and settings."""
    batch = [f"train.microbatch_size={run.sequences}", f"train.num_microbatches={run.microbatches}"]
    alone = ["layout.stages=1", "layout.max_model_share=1", "local.dtype=auto", "local.activation_checkpointing=auto"]
    config = load(None, [*alone, *batch, *run.settings])
    card = card_of(run.gpu, run.cards)
    if run.gb_per_s:
        card = replace(card, bytes_per_s=card.bytes_per_s * run.gb_per_s / GPUS[run.gpu].gb_per_s)
    degrees = Degrees(data_parallel=run.cards, zero_stage=3, offload="cpu" if run.offloads else "none")
    machine = PlannedParticipant(
        "box",
        run.cards * training_flops(run.gpu),
        run.cards * usable_gib(run.gpu, run.memory_gib) * 2**30,
        on_gpu=True,
        card=card,
        box=Box(run.cards, bus_of(run.gpu, run.cards)).keeping(degrees),
    )
    layout = RunLayout((config.model.num_layers,), ((0,),), run.sequences, run.microbatches)
    forecasts = LayoutForecasts(config, [machine])
    assert forecasts.fits_memory(layout)
    return forecasts.forecast(layout).tokens_per_s


def measure(folder: Path, _: argparse.Namespace) -> dict[str, float]:
    """Return the planned speed over the published one, for each run."""
    return {f"plan_over_{name}": planned_tokens_per_s(run) / run.tokens_per_s for name, run in RUNS.items()}
