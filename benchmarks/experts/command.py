"""scripts/bench experts [--only FIGURE ...] [--device cuda] [--plot FILE]"""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.parts import add_choice, measure_parts

PARTS = {
    "speed": ("moe_speed_over_transformers",),
    "balance": ("load_auxiliary_loss", "load_bias", "moe_loss_over_dense"),
}


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench experts`."""
    add_choice(command, PARTS)
    command.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="of the part speed")
    command.add_argument("--plot", type=Path, default=Path("outputs/bench-experts.svg"), help="write the plot here")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures of the parts that were asked for."""
    return measure_parts("benchmarks.experts", PARTS, given)
