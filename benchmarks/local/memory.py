"""The memory of one of two ranks, over that of a single rank: for experts, and for the activations of a long row.

Each is measured as the peak of a process's resident memory, from its start through two steps. The peak with only two
experts, or with a short row, is subtracted, which leaves out the libraries and the rest of the model.
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from pathlib import Path

from benchmarks.local import cases
from benchmarks.local.engine_rank import EngineRank
from benchmarks.local.measured_rank import MeasuredRank, ModelWriter
from benchmarks.local.processes import RankProcesses
from benchmarks.local.workloads import Workload

MIXTURE = Workload("qwen3_moe", 512, layers=4, rows=2, tokens=64, microbatches=1, vocabulary=512, experts=34)
LONG_ROW = Workload("llama", 256, layers=4, rows=1, tokens=4096, microbatches=1, vocabulary=512)
SHORT_ROW = 16


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return both ratios. That of the activations is the larger one of the built-in decoder and transformers' Llama."""
    figures = {}
    if {"memory", "ep_memory_ratio"} & set(options.only):
        figures["ep_memory_ratio"] = ratio(MIXTURE, replace(MIXTURE, experts=2), cases.EXPERT, folder / "experts")
    if {"memory", "cp_memory_ratio"} & set(options.only):
        ratios = {}
        for name, implementation in (("built_in", "auto"), ("modules", "transformers")):
            long = replace(LONG_ROW, implementation=implementation)
            short = replace(long, tokens=SHORT_ROW)
            ratios[f"cp_memory_ratio_{name}"] = ratio(long, short, cases.CONTEXT, folder / name)
        figures |= ratios | {"cp_memory_ratio": max(ratios.values())}
    return figures


def ratio(large: Workload, small: Workload, setting: str, folder: Path) -> float:
    """Return the most that a rank needs more for the large workload with this setting, over that without it."""
    growth = []
    with RankProcesses(ModelWriter, [], 1) as writer:
        for settings in (setting.split(), []):
            peaks = []
            for name, workload in (("large", large), ("small", small)):
                (config,) = writer.call("config", workload, folder / name, *settings)
                with RankProcesses(MeasuredRank, [workload, EngineRank, config], config.local.world_size) as ranks:
                    peaks.append(ranks.call("peak_bytes"))
            growth.append(max(more - less for more, less in zip(*peaks, strict=True)))
    split, single = growth
    sys.stderr.write(f"{folder.name}: {split / 1e6:,.0f} MB with {setting}, and {single / 1e6:,.0f} MB without\n")
    return float(split / single)
