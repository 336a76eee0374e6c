"""scripts/bench cheating [--only cost|cheats|honest|local|rounds|low-loss ...] [--repeats N] [--share SHARE]"""

from __future__ import annotations

import argparse
import gc
import time
from collections.abc import Callable

from rich.console import Console
from rich.progress import Progress

from actors.interface.fault_schedule import CHEATS
from orchestrator.config.loading import load
from orchestrator.environment.installation.import_path import ROOT

HOME_CONFIG = ROOT / "cluster_configs" / "runs" / "mixed_homes.yaml"
PARTS = ("cost", "cheats", "honest", "local", "rounds", "low-loss")


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench cheating`."""
    command.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="only these parts")
    command.add_argument("--share", type=float, help="another consensus.check_share than the home config's")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures. Those without the name of a cheat are of the worst one, but rounds are the median."""
    from benchmarks.cheating import full_rounds, study  # they import torch
    from benchmarks.cheating.split_engine import Ranks
    from sharding.engine.process_group import import_deepspeed

    shipped = load(str(HOME_CONFIG), ["codec.ratio=16", "codec.rotate=false"])
    share = given.share or shipped.consensus.check_share
    import_deepspeed("cpu")
    gc.freeze()  # DeepSpeed collects garbage for each engine
    began = time.process_time()
    ranks = Ranks()
    runs = given.repeats
    figures = dict[str, float]()
    wrong = 0.0
    parts: dict[str, tuple[int, Callable[[study.Advance], study.Figures]]] = {
        "cost": (1, lambda advance: study.cost(share, advance)),
        "cheats": (len(CHEATS) * (runs + 1), lambda advance: study.cheated(share, runs, advance)),
        "local": (len(CHEATS), lambda advance: study.cheated_in_rounds(share, runs, advance)),
        "rounds": (len(CHEATS) * runs, lambda advance: full_rounds.cheated(shipped, share, runs, advance)),
        "low-loss": (1, lambda advance: full_rounds.honest(shipped, share, advance)),
        "honest": (len(study.HONEST), lambda advance: study.honest(ranks, advance)),
    }
    try:
        with Progress(console=Console(stderr=True), transient=True) as progress:
            task = progress.add_task("runs", total=sum(parts[name][0] for name in given.only))
            for name in given.only:
                figures |= parts[name][1](lambda: progress.advance(task))
                wrong += figures["false_convictions"]
    finally:
        ranks.close()
    return figures | {"false_convictions": wrong, "core_minutes": (time.process_time() - began) / 60}
