"""Placements of boxes and sites: a site's machines are neighbours, and hold at most one share of the model together."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import accumulate, repeat

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.candidates import STAGE_GROWTH, spread
from orchestrator.planning.layouts.forecasts import LayoutForecasts
from orchestrator.planning.layouts.placement import Groups, Placement
from orchestrator.planning.machines.participant import PlannedParticipant
from sharding.plan.partition import StageSpec, first_stage_layers

MOST_SITES = 32
"""With more, they are a crowd, for which the usual search is good enough."""


def site_placements(config: RunConfig, forecasts: LayoutForecasts) -> list[Placement]:
    """Return placements whose layers follow the speed of the cards, for a run that has boxes or sites.

    The usual search knows no sites. And where the lines bound every stage, it sees no reason to balance the layers.
    """
    machines = forecasts.participants
    sites = sites_of(machines)
    if len(sites) > MOST_SITES or not any(machine.is_lab for machine in machines):
        return []
    most = 2 if config.codec.even_bits else config.model.num_layers
    arrangements = dict.fromkeys(groups for groups in _arrangements(machines, sites) if len(groups) <= most)
    found = (balanced(forecasts, groups) for groups in arrangements)
    return [placement for placement in found if placement is not None]


def sites_of(machines: Sequence[PlannedParticipant]) -> list[tuple[int, ...]]:
    """Return the numbers of each site's machines. A machine without a site is one by itself."""
    sites: defaultdict[object, list[int]] = defaultdict(list)
    for number, machine in enumerate(machines):
        sites[machine.site or number].append(number)
    return [tuple(numbers) for numbers in sites.values()]


def _arrangements(machines: Sequence[PlannedParticipant], sites: Sequence[tuple[int, ...]]) -> Iterator[Groups]:
    """Yield the stages of the best few sites: with a stage for each machine, and with one for each site."""

    def speed(site: tuple[int, ...]) -> float:
        return sum(machines[number].flops for number in site)

    def line(site: tuple[int, ...]) -> float:
        connection = machines[site[0]].connection
        return min(connection.up, connection.down)

    by_speed = sorted(sites, key=lambda site: (-speed(site), -line(site)))
    by_line = sorted(sites, key=lambda site: (-line(site), -speed(site)))
    for count in spread(2, len(sites), STAGE_GROWTH):
        for ranked in (by_speed, by_line):
            # The first and the last stage have half the traffic, so the slowest lines go there.
            slowest, second, *others = sorted(ranked[:count], key=line)
            for order in ([slowest, *others, second], [second, *others, slowest]):
                yield tuple((number,) for site in order for number in site)
                yield tuple(order)


def balanced(forecasts: LayoutForecasts, groups: Groups) -> Placement | None:
    """Return the placement in which each further layer went to the stage that is the fastest with it.

    None if the layers do not fit the machines' memory and their sites' shares.
    """
    model = forecasts.costs.model
    search = forecasts.search
    layers = [1] * len(groups)
    layers[0] = min(first_stage_layers(model), model.num_layers - len(groups) + 1)

    @cache
    def rate(index: int, first: int, end: int) -> float:
        stage = StageSpec(index, len(groups), first, end, index == 0, index == len(groups) - 1)
        group = list(groups[index])
        return float(forecasts.passes.rates(stage)[group].sum()) if (search.rates(stage)[group] > 0).all() else 0.0

    def rates_with(more: int) -> list[float]:
        """Return the rate of each stage, if it alone had this many more layers."""
        # Where all layers are alike, it does not matter where a stage begins.
        firsts = accumulate(layers, initial=0) if model.generic or model.custom else repeat(0)
        return [
            rate(index, first, first + count + more)
            for index, (first, count) in enumerate(zip(firsts, layers, strict=False))
        ]

    for _ in range(model.num_layers - sum(layers)):
        rates = rates_with(1)
        for index in sorted(range(len(groups)), key=lambda index: -rates[index]):
            if rates[index] <= 0:
                return None
            longer = [count + (other == index) for other, count in enumerate(layers)]
            if forecasts.respects_sites(longer, groups):
                layers = longer
                break
        else:
            return None
    placement = Placement(tuple(layers), groups, tuple(rates_with(0)))
    return placement if placement.rate > 0 else None
