"""Yields the layouts of a run in the order of their estimates, and computes no more of these than that needs."""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache, lru_cache
from itertools import count

from actors.interface.direct_links import has_direct_links
from actors.steps.pipeline.schedules import schedule_of
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.candidates import Family
from orchestrator.planning.layouts.forecasts import LayoutForecasts, RunLayout
from orchestrator.planning.layouts.lab_placement import LabPlacements
from orchestrator.planning.layouts.open_forecasts import OpenForecasts
from orchestrator.planning.layouts.placement import Placement
from orchestrator.planning.worth.reached_loss import PredictedLosses

MAX_MICROBATCHES = 4096
"""The most microbatches of one step. With more, participants would mostly handle messages."""
UNEVEN_SHARE = 0.03
"""Fewer replicas can be about this much faster, if the microbatches divide more evenly among them."""


@dataclass(frozen=True)
class Candidate:
    """A layout that fits the participants' memory, and that `train` accepts."""

    estimate: float
    """Seconds of a step, times the `token_factor` of its layout."""
    layout: RunLayout


@dataclass(frozen=True)
class _Range:
    """Numbers of replicas. None has a shorter step than the last, or needs fewer tokens than the first."""

    family: Family
    first: int
    last: int
    step_s: float = 0.0
    """A step takes at least this long; 0 before the last number has been placed."""
    is_estimated: bool = False


class Ranking:
    """A best-first search: placements and ranges of replicas wait in a heap, each with a bound below its estimates.

    It can be iterated once. Of the candidates that take `longest` or more, which its user may lower meanwhile, it
    yields only the first one of each number of stages.

    Args:
        config: of the run.
        forecasts: for that config.
        fastest: rank by the time of a step, and not by the time to a loss.
        is_thorough: if replicas cost tokens, try every number of them. Also count on more microbatches in flight where
            they fit, so that a simulation hardly ever beats an estimate.
    """

    def __init__(
        self, config: RunConfig, forecasts: LayoutForecasts, *, fastest: bool = False, is_thorough: bool = False
    ) -> None:
        self.longest = math.inf
        self.sizes: dict[Placement, range] = {}
        """The sizes of microbatches that are worth trying, for the placements of which its user knows that."""
        self._config = config
        self._token_factor = cache(PredictedLosses(config).token_factor)
        self._forecasts = forecasts
        self._fastest = fastest
        self._is_thorough = is_thorough
        self._heap: list[tuple[float, int, int, Placement | _Range | RunLayout]] = []
        self._numbers = count()
        self._unseen: set[int] = set()
        """The numbers of stages of which no candidate has been yielded."""
        self._step_s: dict[Placement, float] = {}
        """The least estimate of each placement whose layouts are in the heap."""

    def add(self, placements: Iterable[Placement]) -> None:
        """Rank the layouts of these placements, too."""
        for one in placements:
            stages = len(one.layers)
            self._unseen.add(stages)
            self._push(self._factor(one) * self._forecasts.least_seconds(one), stages, one)

    def add_families(self, families: Iterable[Family]) -> None:
        """Rank the layouts of these families, too."""
        costs_tokens = self._config.averaging.has_local_steps and not (
            self._fastest or self._config.model.is_pretrained
        )
        for family in families:
            self.add(family.coarse())
            if self._is_thorough and costs_tokens:  # else the plan would depend on where the machines' number falls
                self._push(0.0, family.stages, _Range(family, 1, family.most))

    def add_shortlist(self, placements: LabPlacements) -> None:
        """Rank the layouts of a run that has a lab, too. Those that would take `longest` are left out."""
        assert isinstance(self._forecasts, OpenForecasts)
        self.add(placements.shortlist(self._forecasts, self._factor_of, self.longest))

    def only_below(self, longest: float) -> None:
        """Yield nothing that takes this long, of whatever number of stages."""
        self.longest = longest
        self._unseen.clear()

    def __iter__(self) -> Iterator[Candidate]:
        while self._heap:
            bound, _, stages, item = heapq.heappop(self._heap)
            if bound >= self.longest and (stages not in self._unseen or isinstance(item, _Range)):
                continue
            if isinstance(item, Placement):
                self._size(item)
            elif isinstance(item, _Range):
                self._narrow(item)
            elif item.max_in_flight and self._forecasts.deeper(usual := replace(item, max_in_flight=0)) is None:
                (seconds,) = self._forecasts.estimate(item.layers, item.groups, [item.num_microbatches])
                self._push(self._factor(item) * float(seconds), stages, usual)
            elif self._forecasts.fits_memory(layout := replace(item, max_in_flight=0)) and self._forecasts.starts(
                layout
            ):
                self._unseen.discard(stages)
                yield Candidate(bound, layout)

    def _push(self, bound: float, stages: int, item: Placement | _Range | RunLayout) -> None:
        heapq.heappush(self._heap, (bound, next(self._numbers), stages, item))

    def _factor(self, one: Placement | RunLayout) -> float:
        return self._factor_of(len(one.layers), max(map(len, one.groups)))

    def _factor_of(self, stages: int, replicas: int) -> float:
        return 1.0 if self._fastest else self._token_factor(stages, replicas)

    def _size(self, placement: Placement) -> float:
        """Rank a placement with each number of microbatches that fits into messages. Return its shortest step."""
        if placement not in self._step_s:
            train = self._config.train
            forecasts = self._forecasts
            stages = len(placement.layers)
            sequences = train.num_microbatches * train.microbatch_size
            divisors = _divisors(sequences, train.rows_together)
            numbers = [number for number in divisors if forecasts.fits_message(sequences // number)]
            if not numbers and (stages == 1 or has_direct_links(self._config)):  # no message limits their long rows
                numbers = list(divisors[-1:])
            if placement in self.sizes:
                numbers = [number for number in numbers if sequences // number in self.sizes[placement]] or numbers
            deep = 2 * schedule_of(train).in_flight(stages) if self._is_thorough and not train.max_in_flight else 0
            seconds = forecasts.estimate(placement.layers, placement.groups, numbers, deep).tolist() if numbers else []
            groups = tuple(tuple(sorted(group)) for group in placement.groups)
            factor = self._factor(placement)
            for number, step_s in zip(numbers, seconds, strict=True):
                self._push(
                    factor * step_s, stages, RunLayout(placement.layers, groups, sequences // number, number, deep)
                )
            self._step_s[placement] = min(seconds, default=math.inf)
        return self._step_s[placement]

    def _narrow(self, some: _Range) -> None:
        """Raise the bound of a range, first cheaply and then by an estimate. After that, halve it."""
        parts = []
        if not some.is_estimated:
            seconds = self._size if some.step_s else self._forecasts.least_seconds
            # Without a placement, fewer machines may still all have the memory.
            step_s = min(map(seconds, some.family.with_at_most(some.last)), default=0.0)
            parts = [replace(some, step_s=step_s, is_estimated=bool(some.step_s) or not step_s)]
        elif some.first < some.last:
            middle = math.isqrt(some.first * some.last)
            parts = [_Range(some.family, some.first, middle), replace(some, first=middle + 1)]
        for part in parts:
            least_s = (1 - UNEVEN_SHARE) * max(part.step_s, some.step_s)
            self._push(self._factor_of(part.family.stages, part.first) * least_s, part.family.stages, part)


@lru_cache(maxsize=16)
def _divisors(sequences: int, together: int) -> tuple[int, ...]:
    """Return the numbers of equal microbatches into which a step divides, if this many sequences stay together."""
    return tuple(
        number for number in range(1, min(sequences, MAX_MICROBATCHES) + 1) if not sequences % (number * together)
    )
