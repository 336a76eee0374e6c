"""Finds the layout with which a run reaches a loss soonest, for given participants.

Candidates differ in the number of stages, the replicas of each stage and the size of microbatches. A formula ranks
them, and the best ones are simulated. The tokens of a step stay the same, as they matter to the training. More
replicas shorten a step, but with local steps they need more of them (`loss_table.py`).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import chain

from actors.steps.pipeline.schedules import schedule_of
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.forecasts import LayoutForecasts, PlannedLayout, RunLayout
from orchestrator.planning.layouts.loss_table import token_factor
from orchestrator.planning.layouts.placement import Placement, PlacementSearch
from orchestrator.planning.layouts.room import Room
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.planned_step import MAX_VISITS

MAX_MICROBATCHES = 4096
"""The most microbatches of one step. With more, participants would mostly handle messages."""
MAX_SIMULATED = 8
"""Layouts that are simulated."""
MAX_SIMULATED_PASSES = 30_000
"""Passes of microbatches through stages, in all simulations together: some seconds."""
WORTH_MEMORY = 0.05
"""More microbatches in flight must make a step this much faster."""
REFINEMENTS = 2000
"""Placements that are tried for each number of stages and replicas, times participants."""
FEW_MACHINES = 16
"""Up to so many machines, one can change a plan much, so each pool is searched as thoroughly as all machines are."""


@dataclass(frozen=True)
class _Candidate:
    estimate: float
    """Seconds of a step, times the `token_factor` of its layout."""
    layout: RunLayout


def find_layouts(
    config: RunConfig, participants: Sequence[PlannedParticipant], *, fastest: bool = False
) -> list[PlannedLayout]:
    """Return simulated layouts, first the one that reaches a loss soonest, and at most one for each number of stages.

    Empty if the participants do not have the memory for any, or `train` would accept none. With `fastest`, only the
    time of a step counts.
    """
    forecasts = LayoutForecasts(config, participants)
    by_stages: dict[int, list[Placement]] = {}
    for placement in _placements(config, forecasts):
        by_stages.setdefault(len(placement.layers), []).append(placement)
    best = filter(None, (_best(config, forecasts, placements, fastest) for placements in by_stages.values()))
    found = list[PlannedLayout]()
    passes = 0
    for candidate in sorted(best, key=lambda one: one.estimate)[:MAX_SIMULATED]:
        passes += 2 * min(MAX_VISITS, candidate.layout.stages * candidate.layout.num_microbatches)
        if found and passes > MAX_SIMULATED_PASSES:
            break
        found.append(_simulated(config, forecasts, candidate.layout))
    return sorted(found, key=lambda one: one.cost_s(fastest))


def _simulated(config: RunConfig, forecasts: LayoutForecasts, layout: RunLayout) -> PlannedLayout:
    """Simulate a layout, with twice as many microbatches in flight if the config leaves that open and it is faster."""
    planned = forecasts.forecast(layout)
    usual = schedule_of(config.train).in_flight(layout.stages)
    deeper = replace(layout, max_in_flight=2 * usual)
    is_bound = not config.train.max_in_flight and layout.num_microbatches > usual * len(layout.groups[0])
    if not (is_bound and forecasts.fits_memory(deeper)):
        return planned
    other = forecasts.forecast(deeper)
    return other if (1 + WORTH_MEMORY) * other.forecast.seconds < planned.forecast.seconds else planned


def best_estimates(
    configs: Sequence[RunConfig], participants: Sequence[PlannedParticipant], *, fastest: bool = False
) -> list[float]:
    """Return about the least `cost_s` with each of some configs that differ only in how they average."""
    placements = list(_placements(configs[0], LayoutForecasts(configs[0], participants)))
    found = (_best(config, LayoutForecasts(config, participants), placements, fastest) for config in configs)
    return [one.estimate if one else math.inf for one in found]


def has_layout(config: RunConfig, participants: Sequence[PlannedParticipant]) -> bool:
    """Whether any layout fits. It stops at the first."""
    forecasts = LayoutForecasts(config, participants)
    return any(_sized(config, forecasts, placement) for placement in _placements(config, forecasts))


def unsplit_estimate(config: RunConfig, participants: Sequence[PlannedParticipant]) -> float:
    """Return about how long a step takes if each participant holds the whole model; infinity if one cannot."""
    placement = Placement((config.model.num_layers,), (tuple(range(len(participants))),), (1.0,))
    found = _sized(config, LayoutForecasts(config, participants), placement)
    return found.estimate if found else math.inf


def _placements(config: RunConfig, forecasts: LayoutForecasts) -> Iterator[Placement]:
    """Yield a placement for all numbers of stages and replicas. If few are left over, another one has them, too.

    Further ones use all machines of each of the `_pools`, since a slow one can cost its stage more than it brings.
    """
    layers = config.model.num_layers
    count = len(forecasts.participants)
    fits = None
    if not all(one.has_bf16 for one in forecasts.participants):  # a stage's cost has only the memory of newer cards
        sequences = config.train.num_microbatches * config.train.microbatch_size
        least = replace(config.train, microbatch_size=1, num_microbatches=sequences)
        fits = Room(replace(config, train=least), forecasts.participants).fits
    search = PlacementSearch(forecasts.participants, layers, forecasts.costs.of, config.model, fits)
    most = min(layers, count, 2 if config.codec.even_bits else count)
    fewest = 1 if config.layout.max_model_share >= 1 else 2
    pools = _pools(forecasts.participants)[1:]
    for stages in _spread(fewest, most, 1.25):
        for placement in chain(_of_pools(search, stages, pools, count), _sweep(search, stages, count)):
            yield placement
            averages = max(map(len, placement.groups)) > 1
            if averages and (even := search.evened(placement)).layers != placement.layers and even.rate > 0:
                yield even


def _of_pools(search: PlacementSearch, stages: int, pools: Iterable[frozenset[int]], count: int) -> Iterator[Placement]:
    """Yield placements in this many stages that use only some of the `count` machines."""
    for pool in (one for one in pools if len(one) >= stages):
        among = search.among(pool)
        if count <= FEW_MACHINES:  # as if the others had not come
            yield from _sweep(among, stages, len(pool))
        elif (placement := among.search(stages, len(pool) // stages)).rate > 0:
            yield placement
            if len(pool) % stages and (filled := among.fill(placement)).rate > placement.rate:
                yield filled


def _sweep(search: PlacementSearch, stages: int, count: int) -> Iterator[Placement]:
    """Yield placements of `count` machines in this many stages, with ever more replicas."""
    for replicas in _spread(1, count // stages, 1.5):
        placement = search.search(stages, replicas, trials=REFINEMENTS // count)
        if placement.rate > 0:
            yield placement
            if count / 2 <= stages * replicas < count and (filled := search.fill(placement)).rate > placement.rate:
                yield filled


def _pools(participants: Sequence[PlannedParticipant]) -> list[frozenset[int]]:
    """Return all participants, and those that are left without the slower links, or without the slower devices.

    The limits are powers of two. So a further machine moves none, and can always be left out with its like.
    """
    pools = [frozenset(range(len(participants)))]
    links = [min(one.connection.up, one.connection.down) for one in participants]
    for speeds in (links, [one.flops for one in participants]):
        classes = [math.frexp(speed)[1] if speed < math.inf else math.inf for speed in speeds]
        pools += [frozenset(n for n, one in enumerate(classes) if one >= least) for least in sorted(set(classes))]
    return list(dict.fromkeys(pools))


def _best(
    config: RunConfig, forecasts: LayoutForecasts, placements: Iterable[Placement], fastest: bool
) -> _Candidate | None:
    """Return the best of some placements. None can be faster than its slowest stage, which rules most of them out."""
    train = config.train
    tokens = train.num_microbatches * train.microbatch_size * train.seq_len
    factors = [
        (1.0 if fastest else token_factor(config, len(one.layers), max(map(len, one.groups))), one)
        for one in placements
    ]
    best = None
    for factor, placement in sorted(factors, key=lambda pair: pair[0] / pair[1].rate):
        longest = best.estimate / factor if best else math.inf
        if tokens / placement.rate >= longest:
            break
        if found := _sized(config, forecasts, placement, longest):
            best = replace(found, estimate=found.estimate * factor)
    return best


def _spread(first: int, last: int, growth: float) -> list[int]:
    """Return the numbers of a range, the larger the fewer, and always its ends."""
    numbers = list[int]()
    number = first
    while number < last:
        numbers.append(number)
        number = max(number + 1, int(number * growth))
    return [*numbers, last] if first <= last else []


def _sized(
    config: RunConfig, forecasts: LayoutForecasts, placement: Placement, longest: float = math.inf
) -> _Candidate | None:
    """Return a placement with the best microbatches that fit, and its step's seconds if they are below `longest`."""
    sequences = config.train.num_microbatches * config.train.microbatch_size
    numbers = [
        number
        for number in _divisors(sequences, config.train.rows_together)
        if forecasts.fits_message(sequences // number)
    ]
    seconds = forecasts.estimate(placement.layers, placement.groups, numbers).tolist() if numbers else []
    groups = tuple(tuple(sorted(group)) for group in placement.groups)
    for estimate, number in sorted(zip(seconds, numbers, strict=True)):
        layout = RunLayout(placement.layers, groups, sequences // number, number)
        if estimate < longest and forecasts.fits_memory(layout) and forecasts.starts(layout):
            return _Candidate(estimate, layout)
    return None


@lru_cache(maxsize=16)
def _divisors(sequences: int, together: int) -> tuple[int, ...]:
    """Return the numbers of equal microbatches into which a step divides, if this many sequences stay together."""
    return tuple(
        number for number in range(1, min(sequences, MAX_MICROBATCHES) + 1) if not sequences % (number * together)
    )
