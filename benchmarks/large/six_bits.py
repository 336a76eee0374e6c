"""What the loss of SmolLM2-1.7B on held-out prose gains by rounding its weights, beside that in bf16."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from unittest import mock

from benchmarks.finetune.gain_kept import untuned_losses

MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
ROWS = 16


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the relative excess of each type, on the same rows of 64 tokens.

    A row's first token has massive activations, so the excess is also given without the prediction that follows it.
    """
    losses = {}
    with mock.patch("huggingface_hub.constants.HF_ASSETS_CACHE", str(folder)):
        for frozen in ("bf16", "int6", "nf4", "int8"):
            losses[frozen] = untuned_losses(folder, MODEL, frozen, ROWS)
            sys.stderr.write(f"loss in {frozen}: {losses[frozen].mean():.5f}\n")
    wide = losses.pop("bf16")
    figures = {"bf16_loss": float(wide.mean())}
    for frozen, found in losses.items():
        figures[f"{frozen}_loss_excess"] = float(found.mean() / wide.mean()) - 1
        figures[f"{frozen}_later_loss_excess"] = float(found[:, 1:].mean() / wide[:, 1:].mean()) - 1
    return figures
