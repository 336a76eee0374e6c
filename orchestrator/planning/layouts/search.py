"""Finds the layout with which a run reaches a loss soonest, for given participants.

Candidates differ in the number of stages, the replicas of each stage and the size of microbatches. A formula ranks
them, and the best ones are simulated. The tokens of a step stay the same, as they matter to the training. More
replicas shorten a step, but with local steps they need more of them (`worth/prices.py`).

The formula can be a tenth too low. A further machine could then displace a good layout by a worse one. So for a new
model, every candidate is simulated whose estimate is about as low as the best simulation, as far as time allows.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.candidates import Family, families
from orchestrator.planning.layouts.forecasts import LayoutForecasts, PlannedLayout, RunLayout
from orchestrator.planning.layouts.lab_placement import LabPlacements
from orchestrator.planning.layouts.open_forecasts import OpenForecasts, forecasts_for
from orchestrator.planning.layouts.placement import Placement
from orchestrator.planning.layouts.ranking import Ranking
from orchestrator.planning.layouts.site_placement import site_placements
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.pipeline_simulation import PipelineTimes
from orchestrator.planning.steps.planned_step import MAX_VISITS

MAX_SIMULATED = 8
"""Numbers of stages whose best layout is simulated."""
MAX_SIMULATED_PASSES = 30_000
"""Passes of microbatches through stages, in all these simulations together: some seconds. Rivals get as many."""
MAX_RIVALS = 48
"""Further layouts that are simulated because they may be better than the best one."""
WORTH_MEMORY = 0.05
"""More microbatches in flight must make a step this much faster."""
ESTIMATE_ERROR = 0.03
"""A simulation is hardly ever faster than a thorough estimate by more than this."""


@dataclass(frozen=True)
class ClosedPlacements:
    """The placements of a run that has no lab."""

    families: Sequence[Family]
    further: Sequence[Placement]
    """Those that no family finds."""

    @staticmethod
    def of(config: RunConfig, forecasts: LayoutForecasts) -> ClosedPlacements:
        """Return those of the forecasts' participants."""
        return ClosedPlacements(families(config, forecasts), site_placements(config, forecasts))

    def coarse(self) -> Iterator[Placement]:
        """Yield them without the fine steps in the number of replicas."""
        for family in self.families:
            yield from family.coarse()
        yield from self.further


Searched = ClosedPlacements | LabPlacements


def find_layouts(
    config: RunConfig,
    participants: Sequence[PlannedParticipant],
    *,
    fastest: bool = False,
    fewest_stages: int = 2,
    fewest_replicas: int = 1,
    only_best: bool = False,
) -> list[PlannedLayout]:
    """Return simulated layouts, first the one that reaches a loss soonest, and at most one for each number of stages.

    Empty if the participants do not have the memory for any, or `train` would accept none. With `fastest`, only the
    time of a step counts. `fewest_stages` shortens the search for a run that has a lab. Every stage gets at least
    `fewest_replicas`. With `only_best`, no layout is simulated just for the comparison.
    """
    forecasts = forecasts_for(config, participants)
    forecasts.fewest_replicas = fewest_replicas
    searched = _searched(config, forecasts, fewest_stages)
    return simulated_layouts(config, forecasts, searched, fastest=fastest, only_best=only_best)


def simulated_layouts(
    config: RunConfig, forecasts: LayoutForecasts, searched: Searched, *, fastest: bool = False, only_best: bool = False
) -> list[PlannedLayout]:
    """Return what `find_layouts` does, of these placements and by these forecasts."""
    is_thorough = not config.model.is_pretrained
    ranking = Ranking(config, forecasts, fastest=fastest, is_thorough=is_thorough)
    _add(ranking, searched)
    found: dict[int, PlannedLayout] = {}
    passes = 0
    rivals = _Budget()
    for candidate in ranking:
        layout = candidate.layout
        if layout.stages not in found:
            passes += _passes(layout)
        has_enough = len(found) >= MAX_SIMULATED or passes > MAX_SIMULATED_PASSES
        is_shown = not found or not (has_enough or layout.stages in found)
        if not is_shown and not (candidate.estimate < ranking.longest and rivals.allows(layout)):
            if has_enough:
                break
            continue
        is_deep = any(one.layout.max_in_flight for one in found.values())
        skips_usual = forecasts.simulates and _is_sampled(layout) and is_deep
        planned = _simulated(forecasts, layout, skips_usual=skips_usual)
        found[layout.stages] = min(found.get(layout.stages, planned), planned, key=lambda one: one.cost_s(fastest))
        ranking.longest = min(ranking.longest, (1 + ESTIMATE_ERROR) * planned.cost_s(fastest)) if is_thorough else 0.0
        if only_best and is_thorough:
            ranking.only_below(ranking.longest)
    return sorted(found.values(), key=lambda one: one.cost_s(fastest))[:MAX_SIMULATED]


def _searched(config: RunConfig, forecasts: LayoutForecasts, fewest_stages: int = 2) -> Searched:
    if isinstance(forecasts, OpenForecasts) and forecasts.lab is not None:
        return LabPlacements(config, forecasts, fewest_stages)
    return ClosedPlacements.of(config, forecasts)


def _add(ranking: Ranking, searched: Searched) -> None:
    if isinstance(searched, LabPlacements):
        ranking.add_shortlist(searched)
    else:
        ranking.add_families(searched.families)
        ranking.add(searched.further)


def least_open_cost(
    config: RunConfig, forecasts: OpenForecasts, longest: float = math.inf, fewest_stages: int = 2
) -> float:
    """Return the `cost_s` of an open run's best layout; infinity if none fits, or perhaps if it exceeds `longest`."""
    return _least_cost(config, forecasts, _searched(config, forecasts, fewest_stages), longest)


def least_costs(
    configs: Sequence[RunConfig], participants: Sequence[PlannedParticipant], longest: float, tolerance: float
) -> list[float]:
    """Return the `cost_s` that `find_layouts` reaches for a new model, with configs that differ in how they average.

    Of a step that is too large to simulate whole, it is the estimate.

    Args:
        configs: the last ones are tried first.
        participants: all that may take part.
        longest: a config that would take longer gets infinity.
        tolerance: so may one that takes this many times as long as another.
    """
    searched = _searched(configs[0], forecasts_for(configs[0], participants))
    pipelines: dict[RunLayout, PipelineTimes] = {}
    costs = list[float]()
    for config in reversed(configs):
        costs.append(_least_cost(config, forecasts_for(config, participants, pipelines), searched, longest))
        longest = min(longest, tolerance * costs[-1])
    return costs[::-1]


def _least_cost(config: RunConfig, forecasts: LayoutForecasts, searched: Searched, longest: float) -> float:
    ranking = Ranking(config, forecasts, is_thorough=True)
    ranking.longest = (1 + ESTIMATE_ERROR) * longest
    _add(ranking, searched)
    ranking.only_below(ranking.longest)
    least = math.inf
    rivals = _Budget()
    for candidate in ranking:
        if not forecasts.simulates or not rivals.allows(candidate.layout):
            return candidate.estimate if least == math.inf else least
        least = min(least, _simulated(forecasts, candidate.layout).cost_s())
        ranking.longest = min(ranking.longest, (1 + ESTIMATE_ERROR) * least)
    return least


class _Budget:
    """Bounds the time for the simulation of rivals. That of a sampled step is too rough to tell close ones apart."""

    def __init__(self) -> None:
        self._passes = 0
        self._count = 0

    def allows(self, layout: RunLayout) -> bool:
        if _is_sampled(layout):
            return False
        self._passes += _passes(layout)
        self._count += 1
        return self._passes <= MAX_SIMULATED_PASSES and self._count <= MAX_RIVALS


def _is_sampled(layout: RunLayout) -> bool:
    return layout.stages * layout.num_microbatches > MAX_VISITS


def _passes(layout: RunLayout) -> int:
    return 2 * min(MAX_VISITS, layout.stages * layout.num_microbatches)


def _simulated(forecasts: LayoutForecasts, layout: RunLayout, *, skips_usual: bool = False) -> PlannedLayout:
    """Simulate a layout, with twice as many microbatches in flight if that is possible and faster."""
    if (deeper := forecasts.deeper(layout)) is None:
        return forecasts.forecast(layout)
    other = forecasts.forecast(deeper)
    planned = other if skips_usual else forecasts.forecast(layout)
    # In a sampled step or a formula, no rival would make up for what the threshold costs.
    worth = WORTH_MEMORY if forecasts.simulates and not _is_sampled(layout) else 0.0
    return other if (1 + worth) * other.forecast.seconds < planned.forecast.seconds else planned


def best_estimates(
    configs: Sequence[RunConfig], participants: Sequence[PlannedParticipant], *, fastest: bool = False
) -> list[float]:
    """Return about the least `cost_s` with each of some configs that differ only in how they average."""
    searched = _searched(configs[0], forecasts_for(configs[0], participants))
    if isinstance(searched, LabPlacements):
        return [_least_with_lab(config, participants, searched, fastest) for config in configs]
    placements = list(searched.coarse())
    return [_least_estimate(config, forecasts_for(config, participants), placements, fastest) for config in configs]


def best_placements(config: RunConfig, participants: Sequence[PlannedParticipant], count: int) -> dict[Placement, int]:
    """Return up to this many placements of a closed run with the lowest estimates, and each one's microbatch size."""
    forecasts = forecasts_for(config, participants)
    placements = ClosedPlacements.of(config, forecasts).coarse()
    by_layout = {(one.layers, tuple(tuple(sorted(group)) for group in one.groups)): one for one in placements}
    ranking = Ranking(config, forecasts)
    ranking.add(by_layout.values())
    found: dict[Placement, int] = {}
    for candidate in ranking:
        layout = candidate.layout
        found.setdefault(by_layout[layout.layers, layout.groups], layout.microbatch_size)
        if len(found) == count:
            break
    return found


def least_estimate(
    config: RunConfig, participants: Sequence[PlannedParticipant], placements: Mapping[Placement, int]
) -> float:
    """Return about the least `cost_s` of what `best_placements` has found for a similar config."""
    ranking = Ranking(config, forecasts_for(config, participants), fastest=False)
    ranking.add(placements)
    if any(machine.box for machine in participants):  # each further size needs a choice of degrees for each stage
        ranking.sizes = {placement: range(size // 4, 2 * size + 1) for placement, size in placements.items()}
    return next((one.estimate for one in ranking), math.inf)


def has_layout(config: RunConfig, participants: Sequence[PlannedParticipant]) -> bool:
    """Whether any layout fits. It stops at the first."""
    forecasts = forecasts_for(config, participants)
    if isinstance(searched := _searched(config, forecasts), LabPlacements):
        return _least_with_lab(config, participants, searched, fastest=True) < math.inf
    placements = chain(searched.further, searched.coarse())  # the first ones are there already
    return any(_least_estimate(config, forecasts, [one]) < math.inf for one in placements)


def unsplit_estimate(config: RunConfig, participants: Sequence[PlannedParticipant]) -> float:
    """Return about how long a step takes if each participant holds the whole model; infinity if one cannot."""
    return _least_estimate(config, forecasts_for(config, participants), [_unsplit(config, participants)])


def unsplit_layout(config: RunConfig, participants: Sequence[PlannedParticipant]) -> PlannedLayout | None:
    """Return the layout of `unsplit_estimate`, simulated; None if one participant cannot hold the model."""
    forecasts = forecasts_for(config, participants)
    ranking = Ranking(config, forecasts, fastest=True)
    ranking.add([_unsplit(config, participants)])
    return next((forecasts.forecast(candidate.layout) for candidate in ranking), None)


def _unsplit(config: RunConfig, participants: Sequence[PlannedParticipant]) -> Placement:
    return Placement((config.model.num_layers,), (tuple(range(len(participants))),), (math.inf,))


def _least_with_lab(
    config: RunConfig, participants: Sequence[PlannedParticipant], searched: LabPlacements, fastest: bool
) -> float:
    ranking = Ranking(config, OpenForecasts(config, participants), fastest=fastest)
    ranking.add_shortlist(searched)
    return next((one.estimate for one in ranking), math.inf)


def _least_estimate(
    config: RunConfig, forecasts: LayoutForecasts, placements: Sequence[Placement], fastest: bool = True
) -> float:
    ranking = Ranking(config, forecasts, fastest=fastest)
    ranking.add(placements)
    return next((one.estimate for one in ranking), math.inf)
