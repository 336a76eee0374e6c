"""Finds the layers and the participants of each stage, so that the slowest stage is as fast as possible.

A participant trains as many tokens per second in a stage as the slowest of its device, its uplink and its downlink
allows. The speed of a stage is the sum over its participants, and the slowest stage limits the pipeline.
"""

from __future__ import annotations

import copy
import heapq
import math
import random
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import accumulate, combinations, pairwise

import numpy as np
import numpy.typing as npt

from orchestrator.planning.machines.participant import PlannedParticipant
from sharding.config import ModelConfig
from sharding.plan.partition import StageSpec, balanced_layers, first_stage_layers, layer_kinds

Floats = npt.NDArray[np.float64]
Groups = tuple[tuple[int, ...], ...]
"""Numbers of the participants of each stage."""

TOO_LARGE = -1e12
"""The value that replaces the tokens/s of a participant in a stage for which it does not have the memory."""
MAX_ROUNDS = 4
"""Participants are assigned to stages, and layers to the stages of these participants, this often in turn."""
EXCHANGE_BUDGET = 10_000
"""Exchanges in one assignment, times participants. With many in each stage, the first assignment is good already."""


@dataclass(frozen=True)
class StageCost:
    """What a stage costs its participants."""

    flops: float
    """The FLOPs of one token, forward and backward."""
    memory: float
    """The memory in bytes; infinite for a stage that nobody may hold."""
    sent: float
    """Bytes of one token that a participant sends to other stages."""
    received: float
    """Bytes of one token that it receives."""
    microbatch_s: float = 0.0
    """Seconds that each microbatch takes in addition, whatever its size."""
    gpu_memory: float = 0.0
    """The memory that counts in the place of `memory` for a participant with GPUs."""
    averaged: float = 0.0
    """The number of parameters that its replicas average; 0 if it is unknown."""


@dataclass(frozen=True)
class Placement:
    """Layers and participants of each stage."""

    layers: tuple[int, ...]
    """Blocks of each stage."""
    groups: Groups
    rates: tuple[float, ...]
    """Tokens/s of each stage; below 0 if it does not fit into the memory of one of its participants."""

    @property
    def rate(self) -> float:
        """Tokens/s of the slowest stage."""
        return min(self.rates)

    def is_better(self, other: Placement | None) -> bool:
        """Whether the slowest stage is faster, or with equal ones the second slowest, and so on."""
        return other is None or sorted(self.rates) > sorted(other.rates)


class PlacementSearch:
    """Searches for placements with the same number of participants in each stage; `fill` adds the others.

    Args:
        participants: all that may take part. Those that are left over are spare.
        layers: decoder blocks of the model.
        cost: returns the cost of a stage; it may depend on the number and the kinds of its blocks.
        model: says which blocks differ. By default none does.
        fits: says which participants have room for a stage in other respects than its cost states.
        device_rates: returns the tokens/s of each participant's device in a stage, if `flops` do not say that.
            It is negative for a box that has no room.
    """

    def __init__(
        self,
        participants: Sequence[PlannedParticipant],
        layers: int,
        cost: Callable[[StageSpec], StageCost],
        model: ModelConfig | None = None,
        fits: Callable[[StageSpec], npt.NDArray[np.bool_]] | None = None,
        device_rates: Callable[[StageSpec], Floats] | None = None,
    ) -> None:
        self._fits = fits
        self._device_rates = device_rates
        self._layers = layers
        self._cost = cost
        self._model = model or ModelConfig()
        self._first = first_stage_layers(self._model)
        self._flops = np.array([one.flops for one in participants])
        # What fits a box depends on its degrees, so `device_rates` decides that.
        self._memory = np.array([math.inf if one.box else one.memory for one in participants])
        self._on_gpu = np.array([one.on_gpu for one in participants])
        self._up = np.array([one.connection.up for one in participants])
        self._down = np.array([one.connection.down for one in participants])
        self._placeable: Sequence[int] = range(len(participants))
        self._known: dict[tuple[int, ...], Floats] = {}
        self._fitting: dict[tuple[int, ...], npt.NDArray[np.bool_]] = {}
        kinds: dict[tuple[PlannedParticipant, bool], int] = {}
        # No rate depends on which site a machine is at.
        anonymous = ((replace(one, name="", site=None), one.is_lab) for one in participants)
        self._kinds = [kinds.setdefault(kind, len(kinds)) for kind in anonymous]
        self._cuts: dict[Groups, Sequence[int]] = {}
        """The best layers by the kinds of machines in each stage. Most trials only exchange equal ones."""

    def among(self, numbers: Collection[int]) -> PlacementSearch:
        """Return a search that places only these participants."""
        search = copy.copy(self)
        search._memory = np.where(np.isin(np.arange(len(self._memory)), list(numbers)), self._memory, -1.0)
        search._known = {}
        search._placeable = sorted(numbers)
        return search

    def search(self, stages: int, replicas: int, *, trials: int = 0) -> Placement:
        """Return a good placement.

        Args:
            stages: at most as many as blocks.
            replicas: participants of each stage.
            trials: placements to try afterwards, which each differ by one exchange. That helps where stages have few
                participants.
        """
        even, larger = divmod(self._layers, stages)
        best = None
        cut = (even + 1,) * larger + (even,) * (stages - larger)
        for _ in range(MAX_ROUNDS):
            found = self.cut(self.place(cut, replicas).groups)
            if not found.is_better(best):
                break
            best = found
            cut = found.layers
        assert best is not None
        return self._refine(best, trials)

    def fill(self, placement: Placement, most: float = math.inf) -> Placement:
        """Return the placement in which each spare participant, the fastest first, has joined the slowest stage.

        A stage with `most` participants gets no more.
        """
        rates = np.array([self.rates(stage) for stage in stages_of(placement.layers)])
        groups = [list(group) for group in placement.groups]
        spare = set(range(rates.shape[1])).difference(*groups)
        slowest = sorted((rate, stage) for stage, rate in enumerate(placement.rates))
        for number in np.argsort(-rates.max(0), kind="stable").tolist():
            while slowest and len(groups[slowest[0][1]]) >= most:
                heapq.heappop(slowest)
            if not slowest:
                break
            rate, stage = slowest[0]
            if number in spare and rates[stage, number] > 0:
                groups[stage].append(number)
                heapq.heapreplace(slowest, (rate + rates[stage, number], stage))
        return self.cut(tuple(map(tuple, groups)))

    def cut(self, groups: Groups) -> Placement:
        """Return the placement with the best numbers of layers for stages with these participants."""
        rows = [np.array(group, dtype=np.int64) for group in groups]

        def rate(stage: StageSpec) -> float:
            return float(self.rates(stage)[rows[stage.index]].sum())

        apart = -1 if self._fits is None else 0  # `fits` may tell a club's host from equal machines
        kinds = tuple(tuple(sorted(-1 if one == apart else self._kinds[one] for one in group)) for group in groups)
        if kinds not in self._cuts:
            self._cuts[kinds] = balanced_layers(self._layers, len(groups), rate, self._first)
        return self._placement(self._cuts[kinds], groups)

    def evened(self, placement: Placement) -> Placement:
        """Return a placement that is as fast, and whose largest average is as small as possible.

        Where links bound the speed, `cut` may give a few stages most layers. Their averages would then take longest.
        """
        rows = [list(group) for group in placement.groups]

        def smallness(stage: StageSpec) -> float:
            is_fast = self.rates(stage)[rows[stage.index]].sum() >= placement.rate
            cost = self._cost(stage)
            return 1 / (cost.averaged or cost.memory) if is_fast else 0.0

        return self._placement(balanced_layers(self._layers, len(rows), smallness, self._first), placement.groups)

    def _placement(self, layers: Sequence[int], groups: Groups) -> Placement:
        rates = (self.rates(stage)[list(groups[stage.index])].sum() for stage in stages_of(layers))
        return Placement(tuple(layers), groups, tuple(map(float, rates)))

    def rates(self, stage: StageSpec) -> Floats:
        """Return the tokens/s of every participant in a stage; `TOO_LARGE` for those that it does not fit."""
        kind = (stage.stages, len(stage.layers), stage.embedding, stage.head, *layer_kinds(self._model, stage))
        # An early stage holds more microbatches, and so recomputes more.
        key = kind if self._device_rates is None else (*kind, stage.index)
        if key not in self._known:
            cost = self._cost(stage)
            rates = self._flops / cost.flops if self._device_rates is None else self._device_rates(stage)
            for rate, nbytes in ((self._up, cost.sent), (self._down, cost.received)):
                if nbytes:
                    rates = np.minimum(rates, rate / nbytes)
            fits = (self._memory >= np.where(self._on_gpu, cost.gpu_memory, cost.memory)) & np.isfinite(cost.memory)
            fits &= rates > 0
            fits &= not stage.embedding or len(stage.layers) >= self._first
            if self._fits is not None and fits.any():
                if kind not in self._fitting:
                    self._fitting[kind] = self._fits(stage)
                fits &= self._fitting[kind]
            self._known[key] = np.where(fits, rates, TOO_LARGE)
        return self._known[key]

    def place(self, layers: Sequence[int], replicas: int) -> Placement:
        """Return the placement with these layers: the fastest participants are dealt to the stages, in turn from either
        end, and then some are exchanged."""
        stages = len(layers)
        rates = np.array([self.rates(stage) for stage in stages_of(layers)])
        fastest = np.argsort(-np.median(rates, axis=0), kind="stable")[: stages * replicas].reshape(replicas, stages)
        fastest[1::2] = fastest[1::2, ::-1]
        stage_of = np.full(rates.shape[1], -1)
        stage_of[fastest] = np.arange(stages)
        for _ in range(EXCHANGE_BUDGET // len(stage_of)):
            if not _exchange(rates, stage_of):
                break
        groups = tuple(tuple(map(int, np.flatnonzero(stage_of == stage))) for stage in range(stages))
        return self._placement(layers, groups)

    def _refine(self, best: Placement, trials: int) -> Placement:
        """Improve a placement step by step; where no step helps, begin again at a random one."""
        chance = random.Random(0)
        current = best
        everybody = self._placeable
        neighbours = _neighbours(best.groups, everybody)
        for _ in range(trials if len({self._kinds[one] for one in everybody}) > 1 else 0):
            groups = next(neighbours, None)
            found = self.cut(_shuffled(best.groups, everybody, chance) if groups is None else groups)
            if groups is None or found.is_better(current):
                current = found
                neighbours = _neighbours(found.groups, everybody)
            if found.is_better(best):
                best = found
        return best


def stages_of(layers: Sequence[int]) -> Sequence[StageSpec]:
    """Return stages with this many blocks."""
    return _stages_of(tuple(layers))


@lru_cache(maxsize=256)
def _stages_of(layers: tuple[int, ...]) -> tuple[StageSpec, ...]:
    last = len(layers) - 1
    ranges = pairwise(accumulate(layers, initial=0))
    return tuple(StageSpec(stage, last + 1, *ends, stage == 0, stage == last) for stage, ends in enumerate(ranges))


def _shuffled(groups: Groups, everybody: Sequence[int], chance: random.Random) -> Groups:
    """Return stages of the same size with random participants."""
    size = len(groups[0])
    chosen = chance.sample(everybody, size * len(groups))
    return tuple(tuple(chosen[size * stage : size * (stage + 1)]) for stage in range(len(groups)))


def _neighbours(groups: Groups, everybody: Sequence[int]) -> Iterator[Groups]:
    """Yield all placements in which two stages, or two participants, have exchanged places. One may be a spare one."""
    for one, other in combinations(range(len(groups)), 2):
        changed = list(groups)
        changed[one] = groups[other]
        changed[other] = groups[one]
        yield tuple(changed)
    spare = tuple(set(everybody).difference(*groups))
    for first, second in combinations((*groups, spare), 2):
        for mine in first:
            for theirs in second:
                exchanged = {mine: theirs, theirs: mine}
                yield tuple(tuple(exchanged.get(number, number) for number in group) for group in groups)


def _exchange(rates: Floats, stage_of: npt.NDArray[np.int64]) -> bool:
    """Make the slowest stage faster by exchanging a participant with another stage, or for a spare one.

    Changes `stage_of`; returns False if no exchange helps.

    Args:
        rates: tokens/s, shape [stages, participants].
        stage_of: stage of each participant; -1 for spare ones.
    """
    placed = np.flatnonzero(stage_of >= 0)
    sums = np.bincount(stage_of[placed], rates[stage_of[placed], placed], len(rates))
    slowest = int(sums.argmin())
    own = np.flatnonzero(stage_of == slowest)
    others = np.flatnonzero(stage_of != slowest)
    if not len(others):
        return False
    theirs = stage_of[others]
    here = sums[slowest] + rates[slowest, others][:, None] - rates[slowest, own]
    there = (sums[theirs] - rates[theirs, others])[:, None] + rates[np.ix_(theirs, own)]
    slower = np.where(theirs[:, None] < 0, here, np.minimum(here, there))
    taken, given = np.unravel_index(slower.argmax(), slower.shape)
    if slower[taken, given] <= sums[slowest] + 1e-9 * abs(sums[slowest]):
        return False
    stage_of[own[given]] = theirs[taken]
    stage_of[others[taken]] = slowest
    return True
