"""Runs fresh seeds of the joint world with all features and faults, and counts the worlds that go wrong."""

from __future__ import annotations

import argparse
import random
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import nullcontext

from rich.console import Console

from orchestrator.simulation.months.audit import audit
from orchestrator.simulation.months.planted import FAULTS, planted
from orchestrator.simulation.months.story import NAMES, PAIRS, story_of
from orchestrator.simulation.months.world import Convicted, MonthsWorld, Stalled
from orchestrator.simulation.seeds import many

BROKEN = "broken_worlds"
FAILURES: dict[type[Exception], str] = {Stalled: "stalled_worlds", Convicted: "honest_convictions"}


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--seeds", type=int, default=500, help="the number of worlds")
    parser.add_argument("--first", type=int, help="the first seed; by default a random one")
    parser.add_argument("--jobs", type=int, default=2, help="the number of processes")
    parser.add_argument("--plant", choices=FAULTS, help="a former fault to bring back; some worlds should then fail")


def run(options: argparse.Namespace) -> dict[str, float]:
    """Print each failure and how often each pair of features has met, and return the figures."""
    first = random.randrange(10**9) if options.first is None else options.first
    say = Console().out
    say(f"Seeds {first} to {first + options.seeds - 1}.")
    with planted(options.plant) if options.plant else nullcontext():
        counts, unbuilt = many(outcome, range(first, first + options.seeds), options.jobs, say)
    counts[BROKEN] += len(unbuilt)
    say(pair_table(counts))
    return {
        "worlds": options.seeds,
        **{name: counts[name] for name in (BROKEN, *FAILURES.values())},
        "pairs_that_never_met": sum(not counts[_key(pair)] for pair in PAIRS),
        "core_minutes": counts["milliseconds"] / 60_000,
    }


def outcome(seed: int) -> Counter[str]:
    """Return the pairs that have met in the world of a seed, its kind of failure, and its processor time."""
    counts, began = Counter[str](), time.process_time()
    with MonthsWorld(story_of(seed)) as world:
        try:
            world.train()
            audit(world)
        except Exception as error:  # any exception breaks this world, and the others still count
            counts[FAILURES.get(type(error), BROKEN)] = 1
            Console().out(f"seed {seed}: {getattr(error, 'what', repr(error))}")
    counts.update(_key(pair) for pair in PAIRS if set(pair) <= world.met)
    return counts + Counter(milliseconds=round(1000 * (time.process_time() - began)))


def pair_table(counts: Counter[str]) -> str:
    """Return a triangle whose columns have the numbers of the rows. A dash marks what cannot meet."""
    lines = [f"{'Worlds with both':25}" + "".join(f"{number:4}" for number in range(1, len(NAMES)))]
    for row, name in enumerate(NAMES):
        cells = (counts[_key((other, name))] if (other, name) in PAIRS else "-" for other in NAMES[:row])
        lines.append(f"{row + 1:2} {name:22}" + "".join(f" {cell:>3}" for cell in cells))
    return "\n".join(lines)


def _key(pair: Sequence[str]) -> str:
    return " and ".join(pair)
