"""scripts/bench finetune [--only FIGURE ...]"""

from __future__ import annotations

import argparse
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

from benchmarks.finetune import mesh_runs
from orchestrator.data.config import DataConfig
from orchestrator.data.tokens.tokenised import cache_folder

Part = Callable[[Path, argparse.Namespace], dict[str, float]]
"""Measures figures that belong together, with a folder for its files."""
PARTS: dict[tuple[str, ...], Part] = {
    ("logit_error",): lambda folder, given: mesh_runs.logits(),
    ("loss_error_vs_transformers", "export_peak_memory_ratio"): lambda folder, _: mesh_runs.losses_and_export(folder),
    ("speed_vs_transformers",): lambda folder, given: mesh_runs.speed(folder, given.repeats),
    tuple(f"{name}_at_{ratio}x" for name in ("loss_excess", "gradient_cosine") for ratio in (4, 8)): (
        lambda folder, given: _boundaries(tuned=False)
    ),
    ("finetuned_loss_excess_at_4x", "finetuned_loss_excess_at_8x"): lambda folder, given: _boundaries(tuned=True),
    ("gain_kept",): lambda folder, given: _gain_kept(),
}
ON_REQUEST = ("gain_kept",)
"""These take so long that they are measured only if they are named."""


def _gain_kept() -> dict[str, float]:
    """Measure what two stages, local steps and nf4 cost a tuning. An interrupted measurement continues."""
    from benchmarks.finetune import gain_kept  # imports torch

    folder = cache_folder(DataConfig()) / "bench-gain-kept"
    folder.mkdir(parents=True, exist_ok=True)
    figures = gain_kept.measure(folder)
    shutil.rmtree(folder)
    return figures


def _boundaries(*, tuned: bool) -> dict[str, float]:
    """Measure what codecs cost. The folder of the results outlives an interruption, but not the measurement."""
    from benchmarks.finetune import boundaries  # imports torch

    folder = cache_folder(DataConfig()) / ("bench-finetuned" if tuned else "bench-frozen")
    folder.mkdir(parents=True, exist_ok=True)
    figures = boundaries.finetuned(folder) if tuned else boundaries.frozen(folder)
    shutil.rmtree(folder)
    return figures


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench finetune`."""
    names = [name for figures in PARTS for name in figures]
    usual = [name for name in names if name not in ON_REQUEST]
    command.add_argument("--only", nargs="+", choices=names, default=usual, metavar="FIGURE", help=", ".join(names))
    command.set_defaults(repeats=2)  # a third pair would take the whole benchmark above an hour of one core


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    figures: dict[str, float] = {}
    for names, part in PARTS.items():
        if set(names) & set(given.only):
            with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder:
                figures |= part(Path(folder), given)
    return figures
