"""What one participant's devices cost on a CPU: scripts/bench local [--only FIGURE ...]"""

from __future__ import annotations

import argparse

from benchmarks.local import devices
from benchmarks.parts import add_choice, measure_parts

PARTS = {
    "peers": ("tp_over_transformers", "ep_over_transformers", "cp_over_ulysses"),
    "memory": ("ep_memory_ratio", "cp_memory_ratio"),
    "devices": tuple(devices.FIGURES),
}


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench local`."""
    add_choice(command, PARTS)


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures of the parts that were asked for."""
    return measure_parts("benchmarks.local", PARTS, given)
