"""What a stage costs on a GPU: scripts/bench gpu [--device cpu --preset tiny-1.5m].

Each figure is that of one participant that serves the middle stage of a pipeline. The presets 1b and 8b have stages of
four and of two layers.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from statistics import median
from typing import Any, get_args

from benchmarks.devices.rank_process import Ranks
from benchmarks.devices.rank_settings import RankSettings
from sharding.config import ModelConfig, PresetName
from sharding.local_config import DeviceKind, LocalConfig
from sharding.plan.presets import PRESETS

STAGES = {"1b": 4, "8b": 16}
"""Others have 4."""
TOKENS, BATCH = 2048, 4
ROUNDS = 5


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda", help="cpu: only to try the benchmark")
    parser.add_argument("--preset", nargs="+", choices=get_args(PresetName), default=["1b", "8b"], metavar="PRESET")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Run the benchmark."""
    import torch

    if given.device == "cuda" and not torch.cuda.is_available():
        raise SystemExit(
            "torch finds no GPU here. To try the benchmark without one, use `--device cpu --preset tiny-1.5m`."
        )
    return {f"{name}_{preset}": value for preset in given.preset for name, value in _figures(preset, given.device)}


def _figures(preset: PresetName, device: DeviceKind) -> Iterator[tuple[str, float]]:
    """Yield the figures of one preset."""
    values: dict[str, Any] = {"preset": preset, **PRESETS[preset], "dtype": "bf16"}
    values["vocab_size"] = values["vocab_size"] or 256
    tokens = TOKENS if device == "cuda" else 64
    local = LocalConfig(zero_stage=0, device=device)
    settings = RankSettings(ModelConfig(**values), STAGES.get(preset, 4), local, BATCH, tokens)
    with Ranks("stage_speed", settings) as ranks:
        found = [ranks.round()[0] for _ in range(ROUNDS)]
    for name in ("mfu", "tokens_per_s", "peak_memory_gb"):
        yield name, median(float(one[name]) for one in found)
    with Ranks("shard_overhead", settings) as ranks:
        yield "shard_overhead", median(float(ranks.round()[0]["ratio"]) for _ in range(ROUNDS))
    with ExitStack() as stack:
        unfused = replace(settings, fused_attention=False)
        both = [stack.enter_context(Ranks("stage_speed", each)) for each in (settings, unfused)]
        ratios = [both[0].round()[0]["tokens_per_s"] / both[1].round()[0]["tokens_per_s"] for _ in range(ROUNDS)]
    yield "fused_attention_speedup", median(ratios)
    held = []
    for layout in (replace(local, zero_stage=2, offload="cpu"), replace(local, zero_stage=2)):
        with Ranks("held_bytes", replace(settings, local=layout, batch=1, tokens=8)) as ranks:
            held.append(float(ranks.round()[0]["bytes"]))
    yield "offload_bytes_ratio", held[0] / held[1]
    with Ranks("difference_to_fp32", replace(settings, batch=1)) as ranks:
        yield "gradient_error", float(ranks.round()[0]["error"])
