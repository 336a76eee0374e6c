"""scripts/bench drift [--codec NAME]"""

from __future__ import annotations

import argparse


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of `bench drift`."""
    parser.add_argument("--codec", action="append", metavar="NAME", help="measure only this one; may be repeated")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures. Imports torch only now, for the sake of the other benchmarks."""
    from benchmarks.drift.reordered import compare_orders

    return compare_orders(given.codec or [])
