"""The options of `scripts/bench codecs`. Does not import torch before the study begins, for the sake of the others."""

from __future__ import annotations

import argparse
import math
import os
from pathlib import Path

from benchmarks.result_cache import PUBLISHED, add_stored_option

OUTPUT = Path("outputs/bench-codecs")


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    size = parser.add_mutually_exclusive_group()
    size.add_argument("--short", action="store_true", help="a small model and few tokens, for about 15 minutes")
    size.add_argument("--search", action="store_true", help="a small model and one seed, to compare many codecs")
    parser.add_argument("--codec", action="append", metavar="NAME", help="compare only this one; may be repeated")
    parser.add_argument("--folder", type=Path, help=f"where the trainings are kept (default: {OUTPUT})")
    parser.add_argument("--docs", type=Path, metavar="FILE", help="update the results in this page")
    parser.add_argument("--minutes", type=float, default=math.inf, help="stop then; the same command continues")
    parser.add_argument("--threads", type=int, default=len(os.sched_getaffinity(0)), help="torch threads")
    add_stored_option(parser)


def run(given: argparse.Namespace) -> dict[str, float]:
    """Run the benchmark."""
    from benchmarks.codecs.study import FULL, SEARCH, SHORT, compare

    size = SHORT if given.short else SEARCH if given.search else FULL
    folder = given.folder or (PUBLISHED if given.stored else OUTPUT)
    return compare(size, given.codec or [], folder, given.threads, given.docs, 0 if given.stored else given.minutes)
