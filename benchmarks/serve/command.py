"""scripts/bench serve [--only FIGURE ...]"""

from __future__ import annotations

import argparse

from benchmarks.testbed.cluster import bench_cluster

PARTS = {
    "speed": ("single_stream_ratio", "throughput_ratio"),
    "turns": ("second_turn_ratio",),
    "drafts": ("draft_speedup",),
    "useless_drafts": ("useless_draft_speedup",),
    "sampling": ("sampling_ms_per_token", "gpu_waits_per_batch"),
    "llama_cpp": ("single_stream_vs_llama_cpp", "throughput_vs_llama_cpp", "bandwidth_share"),
    "large_stream": ("bandwidth_share_1_7b",),
    "token_profile": ("token_ms_served",),
    "latency": ("latency_overhead",),
    "failover": ("failover_s",),
    "memory": ("memory_growth_ratio",),
}
"""Function of `measures` -> its main figures."""


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench serve`."""
    names = [name for figures in PARTS.values() for name in figures]
    command.add_argument("--only", nargs="+", choices=names, default=names, metavar="FIGURE", help=", ".join(names))


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    figures: dict[str, float] = {}
    with bench_cluster() as cluster:
        from benchmarks.serve import measures  # imports torch

        for part, names in PARTS.items():
            if set(names) & set(given.only):
                figures |= getattr(measures, part)(cluster, given.repeats)
                cluster.count_orphans()
    return figures
