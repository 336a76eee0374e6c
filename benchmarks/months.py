"""Runs fresh seeds of the joint world with all features and faults, and counts the worlds that go wrong.

Three seeds of six are one training with many features. Two are a club's life, from its lobby to later versions, and in
one of these people are careless. In the sixth, labs pre-train in the jobs of their schedulers. Half of
those have a cut for each majority.
"""

from __future__ import annotations

import argparse
import random
import time
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial

from rich.console import Console

from tests.integration.switching import drawn
from tests.integration.switching import story as switching
from tests.integration.switching.player import Player as SwitchingPlayer
from tests.worlds.life.audit import play
from tests.worlds.life.careless import CarelessPlayer, careless_life
from tests.worlds.life.labs.player import LabsPlayer
from tests.worlds.life.labs.story import OCCURRENCES as WITH_ONE_CUT
from tests.worlds.life.labs.story import labs_story
from tests.worlds.life.player import Player
from tests.worlds.life.rule_watch import RuleViolation
from tests.worlds.life.story import OCCURRENCES, life_of
from tests.worlds.life.world import LifeWorld
from tests.worlds.months.audit import audit
from tests.worlds.months.planted import FAULTS, planted
from tests.worlds.months.story import NAMES, PAIRS, story_of
from tests.worlds.months.world import Convicted, ModelLost, MonthsWorld, Stalled
from tests.worlds.seeds import many

BROKEN = "broken_worlds"
FAILURES: dict[type[Exception], str] = {
    ModelLost: "lost_models",
    Stalled: "stalled_worlds",
    Convicted: "honest_convictions",
    RuleViolation: "rule_violations",
}
KINDS = ("both", "training", "life", "careless", "labs", "cuts")
LIVES = "lives"
LABS = "clubs_of_labs"
LABS_OCCURRENCES = (*WITH_ONE_CUT, *switching.OCCURRENCES)


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--seeds", type=int, default=500, help="the number of worlds; 1 prints the trace of a failure")
    parser.add_argument("--first", type=int, help="the first seed; by default a random one")
    parser.add_argument("--jobs", type=int, default=2, help="the number of processes")
    parser.add_argument("--kind", choices=KINDS, default=KINDS[0], help="what the seeds draw")
    parser.add_argument("--plant", choices=FAULTS, help="a former fault to bring back; some worlds should then fail")


def run(options: argparse.Namespace) -> dict[str, float]:
    """Print each failure and how often each pair of features has met, and return the figures."""
    first = random.randrange(10**9) if options.first is None else options.first
    say = Console().out
    say(f"Seeds {first} to {first + options.seeds - 1}.")
    one = partial(outcome, kind=getattr(options, "kind", KINDS[0]), shows_trace=options.seeds == 1)
    with planted(options.plant) if options.plant else nullcontext():
        counts, unbuilt = many(one, range(first, first + options.seeds), options.jobs, say, shows_progress=True)
    counts[BROKEN] += len(unbuilt)
    if counts[LIVES] + counts[LABS] < options.seeds:
        say(pair_table(counts))
    if counts[LIVES]:
        say("\n".join(["Lives with", *(f"{counts[_in_life(name)]:4} {name}" for name in OCCURRENCES)]))
    if counts[LABS]:
        say("\n".join(["Labs with", *(f"{counts[_in_labs(name)]:4} {name}" for name in LABS_OCCURRENCES)]))
    return {
        "worlds": options.seeds,
        LIVES: counts[LIVES],
        LABS: counts[LABS],
        **{name: counts[name] for name in (BROKEN, *FAILURES.values())},
        "pairs_that_never_met": sum(not counts[_key(pair)] for pair in PAIRS),
        "never_in_a_life": sum(not counts[_in_life(name)] for name in OCCURRENCES),
        "never_in_labs": sum(not counts[_in_labs(name)] for name in LABS_OCCURRENCES),
        "core_minutes": counts["milliseconds"] / 60_000,
    }


def outcome(seed: int, kind: str = KINDS[0], *, shows_trace: bool = False) -> Counter[str]:
    """Return what has occurred in the world of a seed, its kind of failure, and its processor time."""
    began = time.process_time()
    is_life = kind == "life" or (kind == "both" and seed % 3 == 2)
    is_careless = kind == "careless" or (kind == "both" and seed % 6 == 5)
    failures = partial(_failures, seed, shows_trace=shows_trace)
    has_labs = kind == "labs" or (kind == "both" and seed % 6 == 3)
    if kind == "cuts" or (has_labs and seed % 4 >= 2):
        counts = _labs_with_cuts(seed, failures)
    elif has_labs:
        counts = _labs(seed, failures)
    elif is_life or is_careless:
        counts = _life(seed, failures, is_careless=is_careless)
    else:
        counts = _training(seed, failures)
    return counts + Counter(milliseconds=round(1000 * (time.process_time() - began)))


def _training(seed: int, failures: Callable[..., Counter[str]]) -> Counter[str]:
    with MonthsWorld(story_of(seed)) as world:
        counts = failures(world.train, partial(audit, world))
    return counts + Counter(_key(pair) for pair in PAIRS if set(pair) <= world.met)


def _life(seed: int, failures: Callable[..., Counter[str]], *, is_careless: bool) -> Counter[str]:
    with LifeWorld(seed) as world:
        player = CarelessPlayer(world, careless_life(seed)) if is_careless else Player(world, life_of(seed))
        counts = failures(partial(play, player))
    return counts + Counter([LIVES, *map(_in_life, player.met)])


def _labs(seed: int, failures: Callable[..., Counter[str]]) -> Counter[str]:
    with LifeWorld(seed) as world:
        player = LabsPlayer(world, labs_story(seed))
        counts = failures(player.play)
    return counts + Counter([LABS, *map(_in_labs, player.met)])


def _labs_with_cuts(seed: int, failures: Callable[..., Counter[str]]) -> Counter[str]:
    with LifeWorld(seed) as world:
        player = SwitchingPlayer(world, switching.with_nodes(switching.story_of(seed)))
        counts = failures(partial(drawn.play, player))
    return counts + Counter([LABS, *map(_in_labs, player.met)])


def _failures(seed: int, *parts: Callable[[], None], shows_trace: bool) -> Counter[str]:
    try:
        for part in parts:
            part()
    except Exception as error:  # any exception breaks this world, and the others still count
        summary = f"seed {seed}: {getattr(error, 'what', repr(error))}"
        Console().out(traceback.format_exc() if shows_trace else summary, highlight=False)
        return Counter([FAILURES.get(type(error), BROKEN)])
    return Counter()


def _in_life(name: str) -> str:
    return f"life with {name}"


def _in_labs(name: str) -> str:
    return f"labs with {name}"


def pair_table(counts: Counter[str]) -> str:
    """Return a triangle whose columns have the numbers of the rows. A dash marks what cannot meet."""
    lines = [f"{'Worlds with both':25}" + "".join(f"{number:4}" for number in range(1, len(NAMES)))]
    for row, name in enumerate(NAMES):
        cells = (counts[_key((other, name))] if (other, name) in PAIRS else "-" for other in NAMES[:row])
        lines.append(f"{row + 1:2} {name:22}" + "".join(f" {cell:>3}" for cell in cells))
    return "\n".join(lines)


def _key(pair: Sequence[str]) -> str:
    return " and ".join(pair)
