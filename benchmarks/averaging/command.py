"""scripts/bench averaging [--only scratch|finetuning|loopback ...] [--folder FOLDER] [--set averaging.key=value ...]

scripts/bench averaging --replicas [--shipped] [--candidate NAME] [--set section.key=value ...]
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from pathlib import Path

from benchmarks.result_cache import ResultCache
from orchestrator.config.loading import as_settings, load
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.installation.import_path import ROOT

HOME_CONFIG = ROOT / "cluster_configs" / "runs" / "mixed_homes.yaml"
PARTS = ("scratch", "finetuning", "loopback")


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench averaging`."""
    command.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="only these parts")
    command.add_argument(
        "--folder",
        type=Path,
        default=Path("outputs/bench-averaging"),
        help="where the trainings and the plot are kept; after an interruption, the same command continues",
    )
    command.add_argument(
        "--set", nargs="+", default=[], metavar="averaging.key=value", help="other settings than the home config's"
    )
    command.add_argument("--replicas", action="store_true", help="instead, measure the loss with 4, 16 and 32 replicas")
    command.add_argument("--shipped", action="store_true", help="with --replicas: only the flowing rounds")
    command.add_argument(
        "--candidate",
        choices=("none", "keep-size", "whiten", "share-moments"),
        default="none",
        help="with --replicas: try another end of a round",
    )


def averaging_settings(config: RunConfig) -> list[str]:
    """Return a config's section `averaging` as arguments, without what a run resolves."""
    return [f"averaging.{name}={value}" for name, value in as_settings(config)["averaging"].items()]


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    if getattr(given, "replicas", False):
        from benchmarks.averaging.many_replicas import Study
        from benchmarks.averaging.stacked import Candidate

        return Study(given.set, Candidate(given.candidate)).figures(getattr(given, "shipped", False))
    from benchmarks.averaging import loopback, picture, study, trainings  # they import torch

    home = load(str(HOME_CONFIG), given.set)
    scratch = replace(
        trainings.SCRATCH, settings=(*trainings.SCRATCH.settings, f"optimizer.beta2={home.optimizer.beta2}")
    )
    settings = averaging_settings(home)
    cache = ResultCache(given.folder)
    figures: dict[str, float] = {}
    for part, task in (("scratch", scratch), ("finetuning", trainings.FINETUNING)):
        if part in given.only:
            given.folder.mkdir(parents=True, exist_ok=True)
            results = study.run_task(task, settings, cache)
            figures |= study.figures(task, results)
            figures[f"core_minutes_{part}"] = sum(t.seconds for one in results.values() for t in one.trainings) / 60
            (plot := given.folder / f"{task.name}.svg").write_text(picture.draw_study(results) + "\n")
            sys.stderr.write(f"Plot: {plot}\n")
    return figures | cache.report() | (loopback.figures() if "loopback" in given.only else {})
