"""What a microbatch of `open_3b.yaml` asks of a card: scripts/bench card. It needs no card, but a C++ compiler."""

from __future__ import annotations

import argparse
from dataclasses import replace

from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from sharding.plan.partition import StageSpec, partition
from sharding.plan.presets import matrix_parameters

PARTS = ("counts", "recompilations", "speed")
CARD_BYTES = 24 << 30
SMALL_CARD_BYTES = 12 << 30
NARROW = ("model.hidden_size=512", "model.num_heads=4", "model.num_kv_heads=2", "model.intermediate_size=1536")
TIMED_BLOCKS = 3
"""The timed stage has this many blocks. With more, its codecs would weigh less, and the peer has none."""
SMALL = ("model.hidden_size=64", "model.num_heads=4", "model.num_kv_heads=2", "model.intermediate_size=192")


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="measure only these")
    parser.add_argument("--documents", nargs="+", type=int, metavar="TOKENS", help="the lengths in the timed row")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Run the benchmark."""
    from benchmarks.card import timing  # imports torch
    from benchmarks.card.counts import DOCUMENTS

    figures = {}
    if "recompilations" in given.only:
        config = shipped(*SMALL, "model.vocab_size=20000", "train.seq_len=128")
        figures["recompilations"] = float(timing.recompilations(config, _cut(config, 2)[-1]))
    if "speed" in given.only:
        config = shipped(*NARROW, "local.activation_checkpointing=false")  # neither side recomputes
        figures |= timing.speeds(config, _cut(config, TIMED_BLOCKS)[1], given.repeats, given.documents or DOCUMENTS)
    return (_counts() if "counts" in given.only else {}) | figures


def shipped(*settings: str) -> RunConfig:
    """Return `open_3b.yaml` with these settings."""
    return load(str(RUN_CONFIGS / "open_3b.yaml"), ["model.separator_id=0", *settings])


def _cut(config: RunConfig, blocks: int) -> tuple[StageSpec, ...]:
    stages = config.model.num_layers // blocks
    return tuple(partition(config.model, stages, [blocks] * stages))


def _counts() -> dict[str, float]:
    from benchmarks.card.counts import microbatch_work

    config = shipped()
    stages = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
    middle = stages[len(stages) // 2 - 1]
    last = stages[-1]
    # The worst case: other microbatches have taken the card's room, so this one recomputes and offloads every block.
    no_room = replace(config, local=replace(config.local, activation_checkpointing=True))
    full = microbatch_work(no_room, middle, CARD_BYTES)
    kept = microbatch_work(config, middle, CARD_BYTES)
    of_last = microbatch_work(config, last, CARD_BYTES)
    model = config.model
    weights = len(last.layers) * matrix_parameters(model) + model.vocab_size * model.hidden_size
    return {
        "other_gb": full.other_bytes / 1e9,
        "host_waits": max(full.waits, kept.waits, of_last.waits),
        "last_stage_tflop": of_last.flops["products"] / 1e12,
        "last_stage_least_tflop": 6 * weights * config.train.seq_len / 1e12,
        "last_stage_tflop_12_gb": microbatch_work(config, last, SMALL_CARD_BYTES).flops["products"] / 1e12,
        "last_stage_other_gb": of_last.other_bytes / 1e9,
        "middle_stage_tflop": full.flops["products"] / 1e12,
        "kernels": full.kernels,
        "copied_mb": full.copied_bytes / 1e6,
        "other_gb_with_room": kept.other_bytes / 1e9,
        "middle_stage_tflop_with_room": kept.flops["products"] / 1e12,
        "kernels_with_room": kept.kernels,
        "copied_mb_with_room": kept.copied_bytes / 1e6,
    }
