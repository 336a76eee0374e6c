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
from functools import cache, cached_property, lru_cache

import numpy as np
import numpy.typing as npt

from actors.steps.open_run.holders.founder_moves import LACKING
from actors.steps.open_run.settings import has_holders
from actors.transport.emulation.shaping import OVERHEAD
from orchestrator.config.public import PublicConfig
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.candidates import REPLICA_GROWTH, STAGE_GROWTH, pools_of, spread
from orchestrator.planning.layouts.forecasts import RunLayout
from orchestrator.planning.layouts.open_forecasts import OpenForecasts
from orchestrator.planning.layouts.placement import Floats, Groups, Placement, stages_of
from orchestrator.planning.machines.known_cards import GEFORCE_SHARE
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.open_average import MOST_WITHOUT_GRID
from orchestrator.planning.steps.planned_step import UNLIMITED
from orchestrator.planning.worth.reached_loss import step_tokens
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
        return _compared_replicas(max(1, math.ceil(len(self.contributors) / len(self.open))))

    @cached_property
    def used(self) -> npt.NDArray[np.int64]:
        """The number of contributors in all stages, for each of `replicas`."""
        return np.minimum(len(self.contributors), self.replicas * len(self.open))

    @cached_property
    def open_rate(self) -> Floats:
        """The tokens/s of the slowest open stage, for each of `replicas`, as if machines could be divided."""
        if not self.contributors:
            return np.zeros(len(self.replicas))
        sums = np.maximum(self.rates[self.open][:, np.array(self.contributors)], 0).cumsum(1)
        means = (sums[:, self.used - 1] / self.used).clip(min=1e-30)
        rate: Floats = np.minimum(self.replicas * means.min(0), self.used / (1 / means).sum(0))
        return rate


@dataclass(frozen=True)
class _Options:
    """All ways to staff the cuts of one number of stages. Each array has a value for each way."""

    sources: list[tuple[_Cut, int, bool]]
    """A cut, its founders for each stage, and whether the lab lends machines to open stages."""
    source: npt.NDArray[np.int64]
    """The place in `sources`."""
    replicas: npt.NDArray[np.int64]
    """The most contributors of a stage."""
    work_s: Floats
    """The time for which the slowest stage works in a step."""
    used: Floats
    """The mean number of contributors in an open stage."""
    uplinks: Floats
    """The sum of their rates."""


class LabPlacements:
    """Places the participants of one run. Configs that differ only in how they average can share it.

    Its shortlist has no placement with fewer stages than `fewest_stages`.
    """

    def __init__(self, config: RunConfig, forecasts: OpenForecasts, fewest_stages: int = 2) -> None:
        self._fewest_stages = max(2, fewest_stages)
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
        self._search = forecasts.placement_search(forecasts.has_main_memory)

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
        for stages, options in self._options.items():
            cards = np.array([founders * stages for _, founders, _ in options.sources])[options.source]
            sizes, size_of = np.unique(np.maximum(options.replicas, cards), return_inverse=True)
            factors = np.array([factor(stages, size) for size in sizes.tolist()])[size_of]
            costs = self._rough_seconds(forecasts, options) * factors
            is_lending = np.array([lends for _, _, lends in options.sources])[options.source]
            for places in (np.flatnonzero(~is_lending), np.flatnonzero(is_lending)):
                for place in places[costs[places].argsort(kind="stable")[:SHORTLIST]].tolist():
                    cut, founders, lends = options.sources[options.source[place]]
                    entries.append((costs[place], lends, cut, founders, int(options.replicas[place])))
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
        """Return the config's stages and founders with the contributors that its door seats; None if they do not fit.

        Without `public.max_contributors`, it has the best number of those that meet the door's minimums.
        """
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
        is_filled = self._config.public.max_contributors > 0
        for cut in self._behind_the_door(layers):
            # The leader staffs the stages about evenly, since the first one also bounds the work in flight.
            even = max(1, math.ceil(len(cut.contributors) / len(cut.open)))
            compared = [even] if is_filled else cut.replicas.tolist()
            placements = self._placements(cut, layout.replicas, compared[-1], lends=True)
            for replicas in compared:
                placements += self._placements(cut, layout.replicas, replicas, lends=False)
            found += [
                RunLayout(layers, one.groups, train.microbatch_size, train.num_microbatches) for one in placements
            ]
        ranked = sorted(dict.fromkeys(found), key=lambda one: forecasts.forecast(one).cost_s())
        return next(filter(forecasts.fits_memory, ranked), None)

    def _behind_the_door(self, layers: tuple[int, ...]) -> list[_Cut]:
        """Return the cuts whose contributors the door admits. If it has a limit, it seats the fastest."""
        public = self._config.public
        machines = self._forecasts.participants
        pools = [[number for number in pool if is_admitted(machines[number], public)] for pool in self._pools]
        cuts = self._cuts(layers, pools)
        if not public.max_contributors:
            return cuts
        everybody = cuts[0]
        speeds = everybody.rates[everybody.open].clip(min=0).mean(0)
        fastest = sorted(everybody.contributors, key=lambda number: -speeds[number])
        return self._cuts(layers, [fastest[: public.max_contributors]])

    # Layers

    @cached_property
    def _options(self) -> dict[int, _Options]:
        """The ways to staff each number of stages. They do not depend on how the run averages."""
        cards = len(self._lab)
        most = min(self._config.model.num_layers, cards, 2 if self._config.codec.even_bits else cards)
        using_all = {cards // founders for founders in range(1, cards + 1)}
        found = {}
        for stages in sorted(using_all.union(spread(2, most, STAGE_GROWTH))):
            if self._fewest_stages <= stages <= most and len(self._reserved(stages)) < stages:
                cuts = [cut for layers in self._layers(stages) for cut in self._cuts(layers, self._pools)]
                if cuts:
                    found[stages] = self._staffed(cuts)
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

    def _cuts(self, layers: tuple[int, ...], pools: Sequence[Sequence[int]]) -> list[_Cut]:
        """Return a cut for each pool of contributors."""
        stages = stages_of(layers)
        reserved = self._reserved(len(layers))
        rates = np.array([self._search.rates(stage) for stage in stages])
        fits_any = (np.delete(rates, reserved, axis=0).max(0) > 0).tolist()
        largest = max(self._forecasts.parameters(stage) for stage in stages if stage.index not in reserved)
        fitting = dict.fromkeys(tuple(number for number in pool if fits_any[number]) for pool in pools)
        return [_Cut(layers, reserved, pool, rates, largest) for pool in fitting]

    # Machines

    def _staffed(self, cuts: Sequence[_Cut]) -> _Options:
        """Return the options of cuts that have equally many stages."""
        sources: list[tuple[_Cut, int, bool]] = []
        columns = []
        for cut in cuts:
            used = cut.used / len(cut.open)
            uplinks = np.full(len(used), UNLIMITED)
            if cut.contributors:
                uplinks = self._links[list(cut.contributors)].cumsum()[cut.used - 1] / len(cut.open)
            for founders in spread(1, len(self._lab) // len(cut.layers), REPLICA_GROWTH):
                work_s, lending_s = self._work_s(cut, founders)
                columns.append((np.full(len(used), len(sources)), cut.replicas, work_s, used, uplinks))
                sources.append((cut, founders, False))
                if lending_s < math.inf:
                    columns.append(
                        (np.array([len(sources)]), cut.replicas[-1:], np.array([lending_s]), used[-1:], uplinks[-1:])
                    )
                    sources.append((cut, founders, True))
        return _Options(sources, *map(np.concatenate, zip(*columns, strict=True)))

    def _rough_seconds(self, forecasts: OpenForecasts, options: _Options) -> Floats:
        """Return a little less than a step's `estimate`, for each option."""
        cuts = [cut for cut, _, _ in options.sources]
        host_averaging_s = cache(forecasts.host_averaging_s)
        host_s = np.array([host_averaging_s(cut.layers) for cut in cuts])[options.source]
        largest = np.array([cut.largest for cut in cuts])[options.source]
        opened = len(cuts[0].open)
        seconds = forecasts.rough_seconds(options.work_s, largest, options.used, options.uplinks, opened, host_s)
        return np.where(options.used > 0, seconds, options.work_s)

    def _work_s(self, cut: _Cut, founders: int) -> tuple[Floats, float]:
        """Return about how long the slowest stage works in a step, for each of a cut's numbers of replicas.

        The second result is that with all contributors, if the lab lends them machines; infinity if it would not.
        """
        tokens = step_tokens(self._config)
        cards = founders * len(cut.layers)
        card_s = (1 / cut.rates[:, self._lab[0]]).tolist()
        reserved_s = sum(card_s[stage] for stage in cut.reserved)
        open_s = sum(card_s[stage] for stage in cut.open)
        staying = 0 if has_holders(self._config.layout) else len(cut.open)
        lab_rate = (cards - staying) / reserved_s
        rate = np.minimum(cut.open_rate + staying / open_s, lab_rate)
        lending_s = math.inf
        if rate[-1] < LACKING * lab_rate:
            lending_s = tokens * (open_s + reserved_s) / (cards + float(cut.open_rate[-1]) * open_s)
        if not staying:
            rate = np.minimum(rate, self._lab_link_rate(len(cut.layers)))
        with np.errstate(divide="ignore"):
            return tokens / rate, lending_s

    def _placements(self, cut: _Cut, founders: int, replicas: int, *, lends: bool) -> list[Placement]:
        """Return the placement with at most this many contributors in a stage, unless a stage would be empty."""
        if replicas not in cut.dealt:
            cut.dealt[replicas] = _dealt(cut.contributors, cut.open, cut.rates, replicas)
        groups = [list(group) for group in cut.dealt[replicas]]
        machines = self._lab[: founders * len(cut.layers)]
        for stage in cut.open:
            if not (groups[stage] and has_holders(self._config.layout)):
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


@lru_cache(maxsize=256)
def _compared_replicas(even: int) -> npt.NDArray[np.int64]:
    most = math.ceil(REPLICA_GROWTH * even)
    # On a grid, holders add nothing. So the largest stage without one can be faster than the next ones.
    return np.array(sorted({*spread(1, most, FINE_GROWTH), even, min(most, MOST_WITHOUT_GRID)}))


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


def link_mbps(machine: PlannedParticipant) -> float:
    """Return the slower direction of its link, in Mbit/s on the wire."""
    return round(min(machine.connection.up, machine.connection.down) * OVERHEAD * 8e-6, 3)


def peak_tflops(machine: PlannedParticipant) -> float:
    """Return about the speed of its largest matrix products."""
    return (machine.card.flops if machine.card else machine.flops / GEFORCE_SHARE) / 1e12


def is_admitted(machine: PlannedParticipant, public: PublicConfig) -> bool:
    """Whether it has the run's minimums."""
    return link_mbps(machine) >= public.min_up_mbps and peak_tflops(machine) >= public.min_tflops
