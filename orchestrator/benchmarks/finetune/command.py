"""scripts/bench finetune [--only FIGURE ...]"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable
from pathlib import Path

from orchestrator.benchmarks.finetune import mesh_runs

Part = Callable[[Path, argparse.Namespace], dict[str, float]]
"""Measures figures that belong together, with a folder for its files."""
PARTS: dict[tuple[str, ...], Part] = {
    ("logit_error",): lambda folder, given: mesh_runs.logits(),
    ("loss_error_vs_transformers", "export_peak_memory_ratio"): lambda folder, _: mesh_runs.losses_and_export(folder),
    ("speed_vs_transformers",): lambda folder, given: mesh_runs.speed(folder, given.repeats),
}


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench finetune`."""
    names = [name for figures in PARTS for name in figures]
    command.add_argument("--only", nargs="+", choices=names, default=names, metavar="FIGURE", help=", ".join(names))


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    figures: dict[str, float] = {}
    for names, part in PARTS.items():
        if set(names) & set(given.only):
            with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder:
                figures |= part(Path(folder), given)
    return figures
