"""The options of `scripts/bench quality`. Does not import torch before the study begins."""

from __future__ import annotations

import argparse
import math
import sys
import time
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from rich.console import Console

from benchmarks.quality.arms import ARMS, EXACT, FULL, HOME, MAIN, SMALL
from benchmarks.quality.open_run.designs import WIDTH, other_arms, study_scale, trial_arms
from benchmarks.result_cache import PUBLISHED, ResultCache, add_stored_option
from orchestrator.planning.trial.scale import WIDTHS

OUTPUT = Path("outputs/bench-quality")
RECIPES = "recipes"
VARIANTS = "variants"
"""The names of the two parts of the study of rounds, for `--only`."""
RESERVED_STAGE = "reserved-stage"


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--full", action="store_true", help="width 256 and more tokens, for some hours")
    parser.add_argument("--open", action="store_true", help="instead, the rounds of open_3b.yaml, and its boundaries")
    parser.add_argument(
        "--width",
        type=int,
        choices=WIDTHS,
        help=f"with --open (default: 32 for the rounds, and {WIDTH} for the boundaries)",
    )
    parser.add_argument("--only", nargs="+", metavar="NAME", help="train only these, and what they are judged by")
    parser.add_argument("--seed", type=int, choices=SMALL.seeds, help="train only with this seed")
    parser.add_argument("--folder", type=Path, help=f"where the trainings are kept (default: {OUTPUT})")
    parser.add_argument("--plot", type=Path, default=Path("outputs/bench-quality.svg"), help="write the plot here")
    parser.add_argument("--minutes", type=float, default=math.inf, help="stop then; 0 is the same as --stored")
    add_stored_option(parser)


def run(given: argparse.Namespace) -> dict[str, float]:
    """Train what is missing, show all finished trainings, and return the figures."""
    return _open_study(given) if getattr(given, "open", False) else _home_study(given)


def _check_names(only: list[str] | None, known: Collection[str]) -> None:
    if unknown := set(only or ()).difference(known):
        raise SystemExit(f"{', '.join(sorted(unknown))}: no training of this study, which has {', '.join(known)}.")


def _open_study(given: argparse.Namespace) -> dict[str, float]:
    from benchmarks.quality.open_run import recipes
    from benchmarks.quality.open_run.reserved_stage import reserved_stage_figures
    from benchmarks.quality.open_run.rounds_report import rounds_figures, variant_figures
    from benchmarks.quality.open_run.study import trainer
    from sharding.zero.heap import keep_heap

    designs = trial_arms(study_scale()) | other_arms(study_scale())
    _check_names(given.only, [RECIPES, VARIANTS, RESERVED_STAGE, *designs])
    wanted = set(given.only or (RECIPES, VARIANTS, RESERVED_STAGE, *designs))
    show_stored = given.stored or given.minutes <= 0
    cache = ResultCache((given.folder or (PUBLISHED if show_stored else OUTPUT)) / "open", show_stored=show_stored)
    deadline = time.monotonic() + 60 * given.minutes
    if not show_stored:
        keep_heap()
    scale = recipes.rounds_scale(given.width or recipes.WIDTH)
    train = trainer(cache, scale, deadline)
    figures = rounds_figures(scale, train, Console()) if RECIPES in wanted else {}
    if VARIANTS in wanted:
        figures |= variant_figures(scale, train, Console())
    if RESERVED_STAGE in wanted:
        may_train = not show_stored and time.monotonic() < deadline
        figures |= reserved_stage_figures(cache, study_scale(given.width or WIDTH), Console(), may_train=may_train)
    if wanted & designs.keys():
        figures |= _designs(given, cache, deadline)
    return figures | cache.report()


def _designs(given: argparse.Namespace, cache: ResultCache, deadline: float) -> dict[str, float]:
    from benchmarks.quality.open_run.display import loss_table, plot, sample_table
    from benchmarks.quality.open_run.figures import figures_of
    from benchmarks.quality.open_run.study import finished, train_missing
    from orchestrator.planning.trial.results import Results

    scale = study_scale(given.width or WIDTH)
    own = trial_arms(scale)
    rivals = other_arms(scale)
    if not cache.show_stored:
        wanted = {name: arm for name, arm in rivals.items() if not given.only or name in given.only}
        train_missing(cache, scale, own | wanted, deadline)
    trainings = finished(cache, own)
    if missing := own.keys() - trainings.keys():
        sys.stderr.write(f"The study of designs still lacks {', '.join(sorted(missing))}, so it has no figures.\n")
        return {}
    trial = Results(scale, list(trainings.values()))
    others = finished(cache, rivals)
    everything = replace(trial, trainings=[*trial.trainings, *others.values()])
    Console().print(sample_table(everything), "", loss_table(everything), "", trial.sentence, highlight=False)
    _write_plot(given.plot, plot(trial))
    return figures_of(trial, others)


def _write_plot(path: Path, svg: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(svg + "\n")
    sys.stderr.write(f"Plot: {path}\n")


def _home_study(given: argparse.Namespace) -> dict[str, float]:
    from benchmarks.quality.results import Results
    from benchmarks.quality.study import finished, train_missing
    from sharding.zero.heap import keep_heap

    _check_names(given.only, ARMS)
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
