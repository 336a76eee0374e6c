"""Finds the layout with which a step of a run takes the least time for given participants.

Candidates differ in the number of stages, the replicas of each stage and the size of microbatches. A formula ranks
them, and the best ones are simulated. The tokens of a step stay the same, as they matter to the training.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from actors.steps.consensus.room import RunShape
from actors.steps.pipeline.schedules import schedule_of
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.forecasts import LayoutForecasts, PlannedLayout, RunLayout
from orchestrator.planning.layouts.placement import Placement, PlacementSearch
from orchestrator.planning.layouts.room import Room
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.planned_step import MAX_VISITS

MAX_MICROBATCHES = 4096
"""Of one step. With more, participants would mostly handle messages."""
MAX_SIMULATED = 8
"""Layouts that are simulated."""
MAX_SIMULATED_PASSES = 50_000
"""Passes of microbatches through stages, in all simulations together: some seconds."""
WORTH_MEMORY = 0.05
"""More microbatches in flight must make a step this much faster."""
REFINEMENTS = 2000
"""Placements that are tried for each number of stages and replicas, times participants."""


@dataclass(frozen=True)
class _Candidate:
    estimate: float
    """Seconds of a step."""
    layout: RunLayout


def find_layouts(config: RunConfig, participants: Sequence[PlannedParticipant]) -> list[PlannedLayout]:
    """Return simulated layouts, the fastest first, and at most one for each number of stages.

    Empty if the participants do not have the memory for any.
    """
    forecasts = LayoutForecasts(config, participants)
    best: dict[int, _Candidate] = {}
    for candidate in _candidates(config, forecasts, _placements(config, forecasts)):
        known = best.get(candidate.layout.stages)
        if known is None or candidate.estimate < known.estimate:
            best[candidate.layout.stages] = candidate
    found = list[PlannedLayout]()
    passes = 0
    for candidate in sorted(best.values(), key=lambda one: one.estimate)[:MAX_SIMULATED]:
        passes += 2 * min(MAX_VISITS, candidate.layout.stages * candidate.layout.num_microbatches)
        if found and passes > MAX_SIMULATED_PASSES:
            break
        found.append(_simulated(config, forecasts, candidate.layout))
    return sorted(found, key=lambda one: one.forecast.seconds)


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


def best_estimates(configs: Sequence[RunConfig], participants: Sequence[PlannedParticipant]) -> list[float]:
    """Return about how long a step takes at best with each of some configs that differ only in how they average."""
    placements = list(_placements(configs[0], LayoutForecasts(configs[0], participants)))
    found = (_candidates(config, LayoutForecasts(config, participants), placements) for config in configs)
    return [min((one.estimate for one in candidates), default=math.inf) for candidates in found]


def unsplit_estimate(config: RunConfig, participants: Sequence[PlannedParticipant]) -> float:
    """Return about how long a step takes if each participant holds the whole model; infinity if one cannot."""
    placement = Placement((config.model.num_layers,), (tuple(range(len(participants))),), (1.0,))
    return next((one.estimate for one in _sized(config, LayoutForecasts(config, participants), placement)), math.inf)


def _placements(config: RunConfig, forecasts: LayoutForecasts) -> Iterator[Placement]:
    """Yield a placement for all numbers of stages and replicas. If few are left over, another one has them, too."""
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
    for stages in _spread(fewest, most, 1.25):
        for replicas in _spread(1, count // stages, 1.5):
            placement = search.search(stages, replicas, trials=REFINEMENTS // count)
            if placement.rate > 0:
                yield placement
                if count / 2 <= stages * replicas < count and (filled := search.fill(placement)).rate > placement.rate:
                    yield filled


def _candidates(config: RunConfig, forecasts: LayoutForecasts, placements: Iterable[Placement]) -> Iterator[_Candidate]:
    """Yield each placement with the best size of microbatches."""
    for placement in placements:
        yield from _sized(config, forecasts, placement)


def _spread(first: int, last: int, growth: float) -> list[int]:
    """Return the numbers of a range, the larger the fewer, and always its ends."""
    numbers = list[int]()
    number = first
    while number < last:
        numbers.append(number)
        number = max(number + 1, int(number * growth))
    return [*numbers, last] if first <= last else []


def _sized(config: RunConfig, forecasts: LayoutForecasts, placement: Placement) -> Iterator[_Candidate]:
    """Yield a placement with the best number of microbatches that divides the step's sequences, and fits."""
    sequences = config.train.num_microbatches * config.train.microbatch_size
    members = sum(map(len, placement.groups))
    validations = config.train.validation_microbatches
    numbers = [
        number
        for number in range(1, min(sequences, MAX_MICROBATCHES) + 1)
        if sequences % (number * (1 + config.train.has_pairs)) == 0
        and forecasts.fits_message(sequences // number)
        and RunShape(len(placement.layers), number, validations, config.consensus.liars).can_begin(members)
    ]
    seconds = forecasts.estimate(placement.layers, placement.groups, numbers).tolist() if numbers else []
    groups = tuple(tuple(sorted(group)) for group in placement.groups)
    for estimate, number in sorted(zip(seconds, numbers, strict=True)):
        layout = RunLayout(placement.layers, groups, sequences // number, number)
        if forecasts.fits_memory(layout):
            yield _Candidate(estimate, layout)
            return
