"""The options of `scripts/bench quality`. Does not import torch before the study begins."""

from __future__ import annotations

import argparse
import math
import sys
import time
from dataclasses import replace
from pathlib import Path

from rich.console import Console

from benchmarks.quality.arms import ARMS, EXACT, FULL, HOME, MAIN, SMALL
from benchmarks.quality.open_run.arms import SIZES
from benchmarks.quality.open_run.arms import arms as open_arms
from benchmarks.result_cache import PUBLISHED, ResultCache, add_stored_option

OUTPUT = Path("outputs/bench-quality")


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--full", action="store_true", help="width 256 and more tokens, for some hours")
    parser.add_argument("--open", action="store_true", help="instead, the settings of open_8b.yaml in eight stages")
    widths = sorted({size.width for size in SIZES})
    parser.add_argument("--width", type=int, choices=widths, help="with --open: only this one")
    names = list(dict.fromkeys([*ARMS, *open_arms()]))
    parser.add_argument("--only", nargs="+", choices=names, help="train only these, and the reference")
    parser.add_argument("--seed", type=int, choices=SMALL.seeds, help="train only with this seed")
    parser.add_argument("--folder", type=Path, help=f"where the trainings are kept (default: {OUTPUT})")
    parser.add_argument("--plot", type=Path, default=Path("outputs/bench-quality.svg"), help="write the plot here")
    parser.add_argument("--minutes", type=float, default=math.inf, help="stop then; 0 is the same as --stored")
    add_stored_option(parser)


def run(given: argparse.Namespace) -> dict[str, float]:
    """Train what is missing, show all finished trainings, and return the figures."""
    is_open = getattr(given, "open", False)
    if unknown := set(given.only or ()) - set(open_arms() if is_open else ARMS):
        raise SystemExit(
            f"{', '.join(sorted(unknown))}: no training of this study. {'Drop' if is_open else 'Add'} --open."
        )
    return _open_study(given) if is_open else _home_study(given)


def _open_study(given: argparse.Namespace) -> dict[str, float]:
    from benchmarks.quality.open_run.results import Results
    from benchmarks.quality.open_run.study import finished, train_missing
    from sharding.zero.heap import keep_heap

    show_stored = given.stored or given.minutes <= 0
    cache = ResultCache((given.folder or (PUBLISHED if show_stored else OUTPUT)) / "open", show_stored=show_stored)
    if not show_stored:
        keep_heap()
        sizes = [size for size in SIZES if given.width in (None, size.width)]
        wanted = [arm for name, arm in open_arms().items() if not given.only or name in ("exact", *given.only)]
        train_missing(cache, sizes, wanted, time.monotonic() + 60 * given.minutes)
    results = Results(finished(cache))
    if not results.is_empty:
        Console().print(results.table(), results.samples())
        _write_plot(given.plot, results.plot())
    return results.figures() | cache.report()


def _write_plot(path: Path, svg: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(svg + "\n")
    sys.stderr.write(f"Plot: {path}\n")


def _home_study(given: argparse.Namespace) -> dict[str, float]:
    from benchmarks.quality.results import Results
    from benchmarks.quality.study import finished, train_missing
    from sharding.zero.heap import keep_heap

    size = FULL if given.full else SMALL
    show_stored = given.stored or given.minutes <= 0
    folder = given.folder or (PUBLISHED if show_stored else OUTPUT)
    cache = ResultCache(folder / size.name, show_stored=show_stored)
    if not show_stored:
        keep_heap()
        arms = [EXACT, *(ARMS[name] for name in given.only)] if given.only else MAIN
        chosen = replace(size, seeds=(given.seed,)) if given.seed else size
        train_missing(cache, chosen, arms, time.monotonic() + 60 * given.minutes)
    results = Results(size, finished(cache, size))
    Console().print(results.table())
    if HOME in results.arms:
        _write_plot(given.plot, results.plot())
    return results.figures() | cache.report()
