"""scripts/bench labs [--only predicted|queues|history|published|buses|sockets] [--trace FILE]"""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.parts import add_choice, measure_parts

PARTS = {
    "predicted": ("labs_gain_10g", "labs_gain_1g", "training_share_4h", "cut_over_plan"),
    "queues": (
        "labs_gain_queues",
        "centres_gain_queues",
        "h100_100g_gain_queues",
        "six_labs_gain_queues",
        "steps_lost_with_notice",
        "switch_minutes",
        "queues_plan_error",
    ),
    "history": ("history_opening_ratio",),
    "published": (),
    "buses": (),
    "sockets": ("labs_plan_error",),
}


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench labs`."""
    add_choice(command, PARTS)
    command.add_argument("--trace", type=Path, metavar="FILE", help="for queues: a CSV file of lab,start_min,end_min")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    return measure_parts("benchmarks.labs", PARTS, given)
