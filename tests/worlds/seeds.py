"""Running worlds of many seeds in several processes, and the command line for it."""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial

from rich.progress import track

from orchestrator.environment.output.console import PlainConsole

TOTAL = "total "
"""Prefix of what is counted each time it happens, instead of once for each seed."""
_Result = tuple[int, Counter[str], str]


def _attempt(one: Callable[[int], Counter[str]], seed: int) -> _Result:
    try:
        return seed, one(seed), ""
    except Exception as error:
        return seed, Counter(), f"{type(error).__name__}: {error}"


def many(
    one: Callable[[int], Counter[str]],
    seeds: Iterable[int],
    jobs: int,
    tell: Callable[[str], None] = lambda text: None,
    *,
    shows_progress: bool = False,
) -> tuple[Counter[str], list[str]]:
    """Run the world of every seed. Returns how many seeds reached each thing, and the failures."""
    reached: Counter[str] = Counter()
    broken: list[str] = []
    seeds = list(seeds)
    chunk = min(8, 1 + len(seeds) // 1000)  # few seeds are long ones, and a last chunk would leave the other cores idle
    with multiprocessing.get_context("fork").Pool(jobs, gc.freeze) as pool:  # frozen: all that this process has
        results: Iterable[_Result] = pool.imap_unordered(partial(_attempt, one), seeds, chunksize=chunk)
        if shows_progress:  # its thread begins after the forks
            results = track(
                results, "Worlds", len(seeds), console=PlainConsole(stderr=True), transient=True, refresh_per_second=1
            )
        for _, found, failure in results:
            reached += found
            if failure:
                broken.append(failure)
                tell(failure)
    return reached, broken


def parser(description: str | None, seeds: int) -> argparse.ArgumentParser:
    """Options of all kinds of worlds."""
    options = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--seeds", type=int, default=seeds, help="number of seeds; 1 prints the trace of a failure")
    options.add_argument("--first", type=int, default=0, help="the first seed")
    options.add_argument("--jobs", type=int, default=2)
    return options


def run_seeds(one: Callable[[int], Counter[str]], given: argparse.Namespace) -> int:
    """Run worlds and print how many seeds reached what; returns the exit code."""
    seeds = range(given.first, given.first + given.seeds)
    reached, broken = (one(given.first), []) if given.seeds == 1 else many(one, seeds, given.jobs)
    for kind, count in sorted(reached.items()):
        if kind.startswith(TOTAL):
            sys.stdout.write(f"{count / given.seeds:9.3f} times a seed: {kind.removeprefix(TOTAL)}\n")
        else:
            sys.stdout.write(f"{count:6} seeds reached {kind}\n")
    sys.stdout.write(f"{given.seeds} seeds, {len(broken)} broken\n")
    for failure in broken[:20]:
        sys.stdout.write(f"{failure}\n")
    return 1 if broken else 0
