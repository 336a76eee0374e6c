"""scripts/bench finetune [--only FIGURE ...]"""

from __future__ import annotations

import argparse
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

from benchmarks.finetune import mesh_runs
from benchmarks.result_cache import ResultCache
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
    """Measure what two stages, local steps and nf4 cost a tuning."""
    from benchmarks.finetune import gain_kept  # imports torch

    return _resumable("gain-kept", gain_kept.measure)


def _boundaries(*, tuned: bool) -> dict[str, float]:
    """Measure what codecs cost."""
    from benchmarks.finetune import boundaries  # imports torch

    return _resumable("finetuned", boundaries.finetuned) if tuned else _resumable("frozen", boundaries.frozen)


def _resumable(name: str, measure: Callable[[ResultCache], dict[str, float]]) -> dict[str, float]:
    """Run a study. Its results outlive an interruption, but not its end, because the gradients among them are large."""
    cache = ResultCache(cache_folder(DataConfig()) / f"bench-{name}")
    cache.folder.mkdir(parents=True, exist_ok=True)
    figures = measure(cache)
    shutil.rmtree(cache.folder)
    return figures | {f"{figure}_{name.replace('-', '_')}": count for figure, count in cache.report().items()}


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
