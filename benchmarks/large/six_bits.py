"""What the loss of SmolLM2-1.7B on held-out prose gains by rounding its weights, beside that in bf16."""

from __future__ import annotations

import argparse
from pathlib import Path
from unittest import mock

from benchmarks.finetune.gain_kept import untuned_losses
from sharding.plan.frozen_sizes import ROUNDED

MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the relative excess of each type, on the same 48 rows of 64 tokens."""
    with mock.patch("huggingface_hub.constants.HF_ASSETS_CACHE", str(folder)):
        losses = untuned_losses(folder, MODEL, ("bf16", *ROUNDED))
    return {"bf16_loss": losses["bf16"]} | {f"{one}_loss_excess": losses[one] / losses["bf16"] - 1 for one in ROUNDED}
