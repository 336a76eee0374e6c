"""What the loss of SmolLM2-1.7B on held-out prose gains by rounding its weights, beside that in bf16."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from unittest import mock

from benchmarks.finetune.gain_kept import untuned_loss

MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
ROWS = 16


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the relative excess of each type, on the same rows of 64 tokens."""
    losses = {}
    with mock.patch("huggingface_hub.constants.HF_ASSETS_CACHE", str(folder)):
        for frozen in ("bf16", "int6", "nf4", "int8"):
            losses[frozen] = untuned_loss(folder, MODEL, frozen, ROWS)
            sys.stderr.write(f"loss in {frozen}: {losses[frozen]:.5f}\n")
    wide = losses.pop("bf16")
    return {"bf16_loss": wide} | {f"{frozen}_loss_excess": loss / wide - 1 for frozen, loss in losses.items()}
