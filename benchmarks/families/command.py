"""scripts/bench families [--only FIGURE ...] [--family TYPE ...] [--table PAGE]"""

from __future__ import annotations

import argparse

from benchmarks.parts import add_choice, measure_parts

PARTS = {
    "tiny": ("families_equal", "families_silently_wrong"),
    "speed": ("generic_speed_ratio",),
    "plans": ("cards_qwen3_30b_a3b", "cards_gemma3_27b"),
    "real": ("gpt2_loss_error", "smollm2_loss_error"),
}


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench families`."""
    add_choice(command, PARTS)
    command.add_argument("--family", nargs="+", metavar="TYPE", help="other model types, or folders of small models")
    command.add_argument("--table", metavar="PAGE", help="write the table of models into this Markdown file")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures of the parts that were asked for."""
    return measure_parts("benchmarks.families", PARTS, given)
