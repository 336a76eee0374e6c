"""Placements of an open run that has a lab: its machines serve the reserved stages, and contributors the others.

The launcher starts `layout.replicas` founders in every stage, so the lab's part is a multiple of the stages. They move
to the reserved stages as contributors come, and stay in open ones only where contributors are lacking.

Hundreds of machines allow too many placements to estimate each. So a rough formula, which takes all numbers of replicas
at once, makes a shortlist.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property

import numpy as np
import numpy.typing as npt

from actors.steps.view_change.rebalance import LACKING
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.candidates import REPLICA_GROWTH, STAGE_GROWTH, pools_of, spread
from orchestrator.planning.layouts.forecasts import RunLayout
from orchestrator.planning.layouts.open_forecasts import OpenForecasts
from orchestrator.planning.layouts.placement import Floats, Groups, Placement, PlacementSearch, stages_of
from orchestrator.planning.steps.open_average import MOST_WITHOUT_GRID
from orchestrator.planning.steps.planned_step import UNLIMITED
from sharding.plan.partition import StageSpec, balanced_layers, first_stage_layers, partition

FINE_GROWTH = 1.05
"""The numbers of replicas that are compared are this close."""
SHORTLIST = 12
"""The number of placements with the best rough cost that are estimated."""
OF_EACH_KIND = 2
"""The same for each number of stages, with the lab's machines in open stages and without."""


@dataclass(frozen=True, eq=False)
class _Cut:
    """Layers for each stage, and the contributors that may get them."""

    layers: tuple[int, ...]
    reserved: tuple[int, ...]
    contributors: tuple[int, ...]
    """The best come first. Each fits an open stage."""
    rates: Floats
    """The tokens/s of all participants, with the shape [stages, participants]. It is negative where they do not fit."""
    largest: float
    """The parameters of the largest open stage."""
    dealt: dict[int, list[list[int]]] = field(default_factory=dict)
    """The most replicas of a stage -> the contributors of each stage."""

    @cached_property
    def open(self) -> list[int]:
        return [stage for stage in range(len(self.layers)) if stage not in self.reserved]

    @cached_property
    def replicas(self) -> npt.NDArray[np.int64]:
        """The numbers of contributors in a stage that are worth comparing. The last one has room for all."""
        even = max(1, math.ceil(len(self.contributors) / len(self.open)))
        most = math.ceil(REPLICA_GROWTH * even)
        # On a grid, holders add nothing. So the largest stage without one can be faster than the next ones.
        return np.array(sorted({*spread(1, most, FINE_GROWTH), even, min(most, MOST_WITHOUT_GRID)}))

    @cached_property
    def used(self) -> npt.NDArray[np.int64]:
        """The number of contributors in all stages, for each of `replicas`."""
        return np.minimum(len(self.contributors), self.replicas * len(self.open))

    @cached_property
    def open_rate(self) -> Floats:
        """The tokens/s of the slowest open stage, for each of `replicas`, as if machines could be divided."""
        if not self.contributors:
            return np.zeros(len(self.replicas))
        sums = self.rates[np.ix_(self.open, self.contributors)].clip(min=0).cumsum(1)
        means = (sums[:, self.used - 1] / self.used).clip(min=1e-30)
        rate: Floats = np.minimum(self.replicas * means.min(0), self.used / (1 / means).sum(0))
        return rate


class LabPlacements:
    """Places the participants of one run. Configs that differ only in how they average can share it."""

    def __init__(self, config: RunConfig, forecasts: OpenForecasts) -> None:
        machines = forecasts.participants
        self._config = config
        self._forecasts = forecasts
        self._lab_link_rate = cache(forecasts.lab_link_rate)
        self._links = np.array([min(one.connection.up, one.connection.down, UNLIMITED) for one in machines])
        merits = [(-link, -one.flops, -one.memory) for link, one in zip(self._links.tolist(), machines, strict=True)]
        ranked = sorted(range(len(machines)), key=merits.__getitem__)
        self._lab = [number for number in ranked if machines[number].lab]
        others = [number for number in ranked if not machines[number].lab]
        self._pools = [[others[at] for at in sorted(pool)] for pool in pools_of([machines[one] for one in others])]
        layers = config.model.num_layers
        self._search = PlacementSearch(machines, layers, forecasts.costs.of, config.model, forecasts.has_main_memory)

    def shortlist(
        self, forecasts: OpenForecasts, factor: Callable[[int, int], float], longest: float = math.inf
    ) -> list[Placement]:
        """Return the placements that may be the best.

        Args:
            forecasts: for the way of averaging.
            factor: returns the `token_factor` of a number of stages and replicas.
            longest: placements are left out whose step would surely cost more.
        """
        entries = []
        for cut in self._cuts:
            for founders in spread(1, len(self._lab) // len(cut.layers), REPLICA_GROWTH):
                stages = len(cut.layers)
                factors = [factor(stages, max(one, founders * stages)) for one in cut.replicas.tolist()]
                for lends in (False, True):
                    costs = self._rough_seconds(forecasts, cut, founders, lends=lends) * factors
                    best = costs.argsort(kind="stable")[:SHORTLIST].tolist()
                    entries += [(costs[at], lends, cut, founders, int(cut.replicas[at])) for at in best]
        entries.sort(key=lambda entry: entry[0])
        taken = Counter[tuple[int, bool]]()
        found = []
        for cost, lends, cut, founders, replicas in entries:
            is_leading = not lends and taken.total() < SHORTLIST
            if cost < longest and (is_leading or taken[len(cut.layers), lends] < OF_EACH_KIND):
                taken[len(cut.layers), lends] += 1
                found += self._placements(cut, founders, replicas, lends=lends)
        if longest == math.inf:  # the messages of a run may be too small for so many members
            for _, _, cut, founders, replicas in entries[:1]:
                for fewer in spread(1, replicas, 2.0):
                    found += self._placements(cut, founders, fewer, lends=False)
        return list(dict.fromkeys(found))

    def configured(self) -> RunLayout | None:
        """Return the config's stages and founders with the best number of contributors; None if they do not fit."""
        forecasts = self._forecasts
        layout = self._config.layout
        train = self._config.train
        if layout.stages * layout.replicas > len(self._lab):
            return None
        stages = partition(forecasts.costs.model, layout.stages, layout.layers_per_stage)
        if not all(map(self._fits_lab, stages)):
            return None
        layers = tuple(len(stage.layers) for stage in stages)
        found = []
        for cut in (self._cut(layers, pool) for pool in self._pools):
            placements = self._placements(cut, layout.replicas, int(cut.replicas[-1]), lends=True)
            for replicas in cut.replicas.tolist():
                placements += self._placements(cut, layout.replicas, replicas, lends=False)
            found += [
                RunLayout(layers, one.groups, train.microbatch_size, train.num_microbatches) for one in placements
            ]
        ranked = sorted(dict.fromkeys(found), key=lambda one: forecasts.forecast(one).cost_s())
        return next(filter(forecasts.fits_memory, ranked), None)

    # Layers

    @cached_property
    def _cuts(self) -> list[_Cut]:
        cards = len(self._lab)
        most = min(self._config.model.num_layers, cards, 2 if self._config.codec.even_bits else cards)
        using_all = {cards // founders for founders in range(1, cards + 1)}
        found = []
        for stages in sorted(using_all.union(spread(2, most, STAGE_GROWTH))):
            if 2 <= stages <= most and len(self._reserved(stages)) < stages:
                found += [self._cut(layers, pool) for layers in self._layers(stages) for pool in self._pools]
        return found

    def _reserved(self, stages: int) -> tuple[int, ...]:
        return replace(self._config.layout, stages=stages).reserved

    def _fits_lab(self, stage: StageSpec) -> bool:
        """Every stage begins with one of the lab's machines."""
        return bool(self._search.rates(stage)[self._lab[stage.stages - 1]] > 0)

    def _layers(self, stages: int) -> list[tuple[int, ...]]:
        """Return cuts with ever more layers for the lab. The open stages are even in their size, or in their work."""
        model = self._config.model
        costs = self._forecasts.costs
        reserved = self._reserved(stages)

        def evened(own: int, size: Callable[[StageSpec], float]) -> tuple[int, ...]:
            def merit(stage: StageSpec) -> float:
                if stage.index in reserved:
                    return math.inf if len(stage.layers) <= own else 0.0
                return 1 / size(stage)

            return balanced_layers(model.num_layers, stages, merit, first_stage_layers(model))

        found: dict[tuple[int, ...], None] = {}
        for own in spread(1, max(1, (model.num_layers - stages) // len(reserved) + 1), STAGE_GROWTH):
            for size in (self._forecasts.parameters, lambda stage: costs.without_memory(stage).flops):
                specs = stages_of(layers := evened(own, size))
                if not all(self._fits_lab(specs[stage]) for stage in reserved):
                    return list(found)
                if all(map(self._fits_lab, specs)):
                    found[layers] = None
        return list(found)

    def _cut(self, layers: tuple[int, ...], pool: Sequence[int]) -> _Cut:
        stages = stages_of(layers)
        reserved = self._reserved(len(layers))
        rates = np.array([self._search.rates(stage) for stage in stages])
        fits_any = (np.delete(rates, reserved, axis=0).max(0) > 0).tolist()
        largest = max(self._forecasts.parameters(stage) for stage in stages if stage.index not in reserved)
        return _Cut(layers, reserved, tuple(number for number in pool if fits_any[number]), rates, largest)

    # Machines

    def _rough_seconds(self, forecasts: OpenForecasts, cut: _Cut, founders: int, *, lends: bool) -> Floats:
        """Return a little less than a step's `estimate`, for each of a cut's numbers of replicas."""
        train = self._config.train
        cards = founders * len(cut.layers)
        card_s = 1 / cut.rates[:, self._lab[0]]
        reserved_s = card_s[list(cut.reserved)].sum()
        open_s = card_s[cut.open].sum()
        staying = 0 if self._config.layout.has_holders else len(cut.open)
        rate = np.minimum(cut.open_rate + staying / open_s, (cards - staying) / reserved_s)
        if lends:
            is_lacking = (cut.replicas == cut.replicas[-1]) & (rate < LACKING * (cards - staying) / reserved_s)
            rate = is_lacking * (cards + cut.open_rate * open_s) / (open_s + reserved_s)
        elif not staying:
            rate = np.minimum(rate, self._lab_link_rate(len(cut.layers)))
        with np.errstate(divide="ignore"):
            work_s: Floats = train.num_microbatches * train.microbatch_size * train.seq_len / rate
        if not cut.contributors:
            return work_s
        links = self._links[list(cut.contributors)]
        uplinks = links.cumsum()[cut.used - 1] / len(cut.open)
        host_s = forecasts.host_averaging_s(cut.layers)
        return forecasts.rough_seconds(work_s, cut.largest, cut.used / len(cut.open), uplinks, len(cut.open), host_s)

    def _placements(self, cut: _Cut, founders: int, replicas: int, *, lends: bool) -> list[Placement]:
        """Return the placement with at most this many contributors in a stage, unless a stage would be empty."""
        if replicas not in cut.dealt:
            cut.dealt[replicas] = _dealt(cut.contributors, cut.open, cut.rates, replicas)
        groups = [list(group) for group in cut.dealt[replicas]]
        machines = self._lab[: founders * len(cut.layers)]
        for stage in cut.open:
            if not (groups[stage] and self._config.layout.has_holders):
                groups[stage].append(machines.pop())
        for stage, own in enumerate(_dealt(machines, cut.reserved, cut.rates, math.inf)):
            groups[stage] += own
        if not all(groups):
            return []
        if lends:
            _lend(cut, groups)
        rates = tuple(float(cut.rates[stage, group].sum()) for stage, group in enumerate(groups))
        placed: Groups = tuple(map(tuple, groups))
        return [Placement(cut.layers, placed, rates)] if min(rates) > 0 else []


def _dealt(machines: Sequence[int], stages: Sequence[int], rates: Floats, most: float) -> list[list[int]]:
    """Return groups for all stages. Each machine has joined the slowest of `stages` that it fits, and that has room."""
    groups: list[list[int]] = [[] for _ in rates]
    slowest = [(0.0, stage) for stage in stages]
    for machine, own in zip(machines, rates[:, list(machines)].T.tolist(), strict=True):
        too_large = []
        while slowest and own[slowest[0][1]] <= 0:
            too_large.append(heapq.heappop(slowest))
        if slowest:
            rate, stage = heapq.heappop(slowest)
            groups[stage].append(machine)
            if len(groups[stage]) < most:
                heapq.heappush(slowest, (rate + own[stage], stage))
        for entry in too_large:
            heapq.heappush(slowest, entry)
    return groups


def _lend(cut: _Cut, groups: list[list[int]]) -> None:
    """Move the lab's machines to open stages that lack speed, as a leader does."""
    rates = cut.rates
    sums = [float(rates[stage, group].sum()) for stage, group in enumerate(groups)]
    while True:
        source = max(cut.reserved, key=sums.__getitem__)
        target = min(cut.open, key=sums.__getitem__)
        machine = groups[source][-1]
        left = sums[source] - rates[source, machine]
        if len(groups[source]) == 1 or rates[target, machine] <= 0 or sums[target] >= LACKING * left:
            return
        groups[target].append(groups[source].pop())
        sums[source] = left
        sums[target] += rates[target, machine]
