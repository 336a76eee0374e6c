"""What one participant's devices cost on a CPU: scripts/bench local [--only FIGURE ...]"""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.local import devices
from benchmarks.parts import add_choice, measure_parts
from benchmarks.result_cache import add_stored_option

PARTS = {
    "peers": ("tp_over_transformers", "ep_over_transformers", "cp_over_ulysses"),
    "memory": ("ep_memory_ratio", "cp_memory_ratio"),
    "devices": tuple(devices.FIGURES),
    "fp8_loss": ("validation_bf16", "validation_fp8", "fp8_excess_loss", "fp8_excess_loss_stdev", "bf16_seed_stdev"),
}


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench local`."""
    add_choice(command, PARTS)
    command.add_argument("--folder", type=Path, help="keep the trainings of fp8_loss here, and reuse them")
    add_stored_option(command)


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures of the parts that were asked for."""
    return measure_parts("benchmarks.local", PARTS, given)
