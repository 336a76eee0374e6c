"""What local steps with rounded averages cost in loss, and gain in time over home links.

The controls are exact averaging, and one replica alone with its share of the tokens. Times are the planner's for the
model, the links and the pace of `scripts/bench wan`, with the rounds of these trainings, the short ones included.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from statistics import fmean

import torch
from rich.console import Console
from rich.progress import Progress

from benchmarks.averaging.trainings import SCRATCH, Task, Training, task_config, trained
from benchmarks.result_cache import ResultCache
from benchmarks.wan.wan_run import COMMON, SHAPED
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.forecasts import LayoutForecasts
from orchestrator.planning.run_plan import configured_run
from sharding.plan.rounds import Rounds

REPLICAS = (2, 4)
EXACT = "exact"


@dataclass(frozen=True)
class Arm:
    """One way to train a task."""

    name: str
    replicas: int = 1
    """That take local steps. Exact averaging gives the same with any number, so it is trained as one."""
    share: int = 1
    """It has one so-manyth of the tokens."""


def local(replicas: int) -> Arm:
    """Return the arm with local steps."""
    return Arm(f"{replicas} replicas", replicas=replicas)


def alone(replicas: int) -> Arm:
    """Return the control in which one of so many replicas trains without the others."""
    return Arm(f"one of {replicas} alone", share=replicas)


ARMS = (Arm(EXACT), *map(local, REPLICAS), *map(alone, REPLICAS))


@dataclass(frozen=True)
class Result:
    """The trainings of one arm of a task, a seed each."""

    config: RunConfig
    trainings: Sequence[Training]

    @property
    def loss(self) -> float:
        """Mean final loss."""
        return fmean(one.loss for one in self.trainings)

    @property
    def curve(self) -> list[tuple[int, float]]:
        """(steps, mean validation loss)."""
        points = zip(*(one.curve for one in self.trainings), strict=True)
        return [(same[0][0], fmean(loss for _, loss in same)) for same in points]


Results = dict[str, Result]
"""By the name of the arm."""


def run_task(task: Task, settings: Sequence[str], cache: ResultCache) -> Results:
    """Train what the cache lacks. `settings`: of the section `averaging`, for the arms with local steps."""
    torch.set_num_threads(1)
    found = {}
    with Progress(console=Console(stderr=True)) as progress:
        bars = {arm: progress.add_task(f"{task.name}, {arm.name}", start=False) for arm in ARMS}
        for arm, bar in bars.items():
            own = settings if arm.replicas > 1 else ()
            configs = [task_config(task, cache.folder, seed, arm.replicas, arm.share, own) for seed in task.seeds]
            progress.reset(bar, total=sum(config.train.steps for config in configs))
            advance = partial(progress.advance, bar)
            found[arm.name] = Result(configs[0], [trained(task, one, cache, arm.name, advance) for one in configs])
    return found


def figures(task: Task, results: Results) -> dict[str, float]:
    """Return the figures of a task. Those without a number of replicas in their names are of two."""

    def excess(arm: Arm) -> float:
        return results[arm.name].loss / results[EXACT].loss - 1

    two, four = REPLICAS
    if task.name != SCRATCH.name:
        return {
            "loss_excess_finetuning": excess(local(two)),
            "loss_excess_finetuning_4_replicas": excess(local(four)),
            **{f"loss_excess_finetuning_one_of_{count}_alone": excess(alone(count)) for count in REPLICAS},
            "finetuning_gain": 1 - results[EXACT].curve[-1][1] / results[EXACT].curve[0][1],
        }
    found = {f"loss_excess_{count}_replicas": excess(local(count)) for count in REPLICAS}
    found |= {f"loss_excess_one_of_{count}_alone": excess(alone(count)) for count in REPLICAS}
    for count, suffix in ((two, ""), (four, "_4_replicas")):
        ours, exact, single = timed_curves(results, count).values()
        found[f"time_to_loss_vs_exact{suffix}"] = time_ratio(ours, exact)
        found[f"time_to_loss_vs_one_replica{suffix}"] = time_ratio(ours, single)
    return found


Curve = list[tuple[float, float]]
"""(seconds, validation loss)."""


def timed_curves(results: Results, replicas: int) -> dict[str, Curve]:
    """Return the losses over the time on home links: with local steps, with exact averaging, and of one alone."""
    arms = ((local(replicas), replicas), (Arm(EXACT), replicas), (alone(replicas), 1))
    return {arm.name: _timed(results[arm.name], count, arm.share) for arm, count in arms}


def _timed(result: Result, replicas: int, share: int) -> Curve:
    averaging = result.config.averaging
    wan = [*COMMON, *SHAPED, f"layout.replicas={replicas}"]
    wan += [f"averaging.interval={averaging.interval}", f"averaging.bits={averaging.bits}"]
    config = load(None, [*wan, f"train.num_microbatches={load(None, wan).train.num_microbatches // share}"])
    return over_home_links(config, result.config.rounds, result.curve)


def over_home_links(config: RunConfig, rounds: Rounds, losses: Sequence[tuple[int, float]]) -> Curve:
    """Replace the steps of (steps, loss) by the seconds that the planner predicts for a run with these rounds."""
    participants, layout = configured_run(config, lambda count: 0.0)
    planned = LayoutForecasts(config, participants).forecast(layout)
    step = planned.forecast
    step_s = step.seconds - step.averaging_s
    round_s = step.averaging_s * planned.step.round_steps
    ends = [one.stop for one in rounds.starting_at(0)]
    return [(steps * step_s + sum(end <= steps for end in ends) * round_s, loss) for steps, loss in losses]


def time_ratio(ours: Curve, theirs: Curve) -> float:
    """Return our time over theirs, until the higher of the two final losses is reached."""
    target = max(ours[-1][1], theirs[-1][1])
    return _time_to(ours, target) / _time_to(theirs, target)


def _time_to(curve: Curve, target: float) -> float:
    for (began, before), (ended, after) in pairwise(curve):
        if after <= target < before:
            return began + (ended - began) * (before - target) / (before - after)
    return math.nan  # the training has not lowered the loss
