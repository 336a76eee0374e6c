"""The layers that each lab of a club may ever hold, and a cut for each majority of the labs that can train."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import repeat
from statistics import fmean
from types import MappingProxyType

import numpy as np

from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.planning.layouts.forecasts import RunLayout
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.limits import Bound, bound_of
from orchestrator.planning.machines.participant import time_shares
from orchestrator.planning.majorities.holdings import HoldingSearch, majority_of, members
from orchestrator.planning.majorities.parts import LabBox, Seats
from orchestrator.planning.majorities.pipelines import Pipelines
from orchestrator.planning.majorities.switch_times import AGREEING_S, CutState
from orchestrator.planning.offers import DeclaredOffer
from orchestrator.planning.run_plan import TOLERANCE
from orchestrator.telemetry.format.text import share
from orchestrator.telemetry.incidents.incident import all_names
from sharding.plan.layer_shares import LayerShares, stage_layers
from sharding.plan.splits import Degrees

_CODECS = ("dense", "quantized")
"""They keep nothing at a boundary, so the boundaries can move."""
_FEWEST_LABS = 3
MOST_LABS = 8
"""Eight labs have 93 majorities, and each further lab doubles their number."""
_NOTHING_HELD: Mapping[str, Collection[int]] = MappingProxyType({})


@dataclass(frozen=True)
class Seat:
    """Who serves one stage of a cut."""

    lab: str
    box: str
    """The name of the machine."""
    part: int
    """0, or 1 for the box's second stage in this cut. Only a lab's single box has two."""
    cards: int
    """The number of the box's cards, or of its ranks on a processor, that the stage gets: all, or half."""
    degrees: Degrees
    main_bytes: float = 0.0
    """The main memory that the stage needs beside its GPUs; 0 on a processor."""


@dataclass(frozen=True)
class MajorityCut:
    """The pipeline of some labs, each of which has a stage in it."""

    labs: frozenset[str]
    layers_per_stage: tuple[int, ...]
    seats: tuple[Seat, ...]
    """One for each stage."""
    step_s: float
    """The predicted time of a step, with its share of the regular saves."""
    token_factor: float = 1.0
    """The tokens that it needs for a loss, over those without a codec. More stages have more boundaries."""
    state_bytes: int = 0
    """The most that one of its labs saves."""
    save_s: float = 0.0
    """The time from a notice until its checkpoint has all its copies."""
    start_s: float = 0.0
    """The time in which its labs start, and load their stages from their own disks."""
    fetch_s: float = 0.0
    """The further time if they begin with the checkpoint of a similar cut."""
    bound: Bound | None = None
    """What limits its speed."""

    @property
    def cost_s(self) -> float:
        """The time in which it learns as much as in one step without a codec."""
        return self.step_s * self.token_factor


@dataclass(frozen=True)
class MajorityCuts:
    """All cuts of one training. Layers are numbered as in `LayerShares`."""

    cuts: tuple[MajorityCut, ...]
    """The fastest comes first, or the one with all labs if it is about as fast. Any other set of labs has no cut of
    its own unless that is faster than those of its subsets."""
    layers: dict[str, frozenset[int]]
    """What each lab may ever hold."""
    shares: dict[str, float]
    """The share of the model's parameters in these layers."""
    fewest_with_all: int
    """This many labs together have the whole model; 0 if there is no cut."""
    without_cut: tuple[frozenset[str], ...]
    """The majorities that cannot train."""
    needed_limit: float | None
    """If there are such: the `layout.max_model_share` with which all can; None if no limit below 1 is enough."""

    @property
    def switch_s(self) -> float:
        """The mean time without training when the labs change their cut."""
        times = [cut.save_s + AGREEING_S + cut.fetch_s + cut.start_s for cut in self.cuts]
        return fmean(times) if times else 0.0

    def cut_for(self, present: Collection[str]) -> MajorityCut | None:
        """Return the first cut whose labs are all present; None if these labs have to wait."""
        return next((cut for cut in self.cuts if cut.labs.issubset(present)), None)


def unmet_need(config: RunConfig, labs: Collection[str]) -> str:
    """Return the first thing that these labs lack for cuts; an empty text if nothing."""
    needs = {
        f"{_FEWEST_LABS} to {MOST_LABS} labs": _FEWEST_LABS <= len(labs) <= MOST_LABS,
        "layout.replicas=1": config.layout.replicas == 1,
        "averaging.interval=1": config.averaging.interval == 1,
        "codec.name=dense or quantized": config.codec.name in _CODECS and not config.codec.overrides,
        "serve.after_training=false": not config.serve.after_training,
    }
    return next((need for need, is_met in needs.items() if not is_met), "")


def majority_cuts(
    config: RunConfig,
    offers: Sequence[DeclaredOffer],
    *,
    held: Mapping[str, Collection[int]] = _NOTHING_HELD,
    stages_per_box: int = 2,
    with_all_labs: bool = False,
) -> MajorityCuts:
    """Return the cuts with which the labs train fastest on average, if each has its cards for its `time_share`.

    It takes seconds, and equal arguments give an equal result. Raises ConfigError for fewer than two labs, or for more
    than `MOST_LABS`.

    Args:
        config: of the run. All cuts keep its microbatches, and together its `layout.max_model_share`.
        offers: the boxes of all labs. Those of one lab have its name as their `person`.
        held: the layers that each lab has held before. They count against its share, and remain among its layers.
        stages_per_box: 2 if a lab's only box may serve two stages, with half of its cards each; otherwise 1.
        with_all_labs: whether the cut with all labs is kept even if fewer of them are faster.
    """
    boxes = [LabBox(offer.person, replace(offer.machine, name=offer.name), offer.ranks) for offer in offers]
    count = len({box.lab for box in boxes})
    if not 2 <= count <= MOST_LABS:
        raise ConfigError(f"Cuts for each majority are planned for 2 to {MOST_LABS} labs, and these are {count}.")
    layout = replace(config.layout, stages=1, replicas=1, layers_per_stage=[])
    config = replace(config, layout=layout)
    return _Planner(config, Seats(config, boxes, splits=stages_per_box > 1), held).cuts(with_all_labs=with_all_labs)


def share_lines(cuts: MajorityCuts) -> Iterator[str]:
    """Yield the sentences on what each lab may hold, and on the majorities that cannot train."""
    if cuts.cuts:
        shares = ", ".join(f"{lab} {share(own)}" for lab, own in cuts.shares.items())
        yield f"Over all cuts, the labs may hold these shares of the model: {shares}."
        yield f"As few as {cuts.fewest_with_all} labs together have the whole model."
        if unused := [lab for lab in cuts.shares if not any(lab in cut.labs for cut in cuts.cuts)]:
            yield (
                f"No cut has a stage for {all_names(unused)}. Such a lab still counts when the majorities are "
                "planned, so leave it out of the participants file."
            )
    if not cuts.without_cut:
        return
    labs = len(cuts.shares)
    majorities = sum(math.comb(labs, size) for size in range(majority_of(labs), labs + 1))
    example = all_names([lab for lab in cuts.shares if lab in max(cuts.without_cut, key=len)])
    text = (
        f"{len(cuts.without_cut)} of the {majorities} majorities of the labs cannot train, such as that of {example}."
    )
    if cuts.needed_limit is None:
        yield f"{text} No higher layout.max_model_share below 1 gives all of them a cut that fits their machines."
    else:
        yield f"{text} With layout.max_model_share={cuts.needed_limit:g}, all of them could."


def _worth_having(possible: Sequence[MajorityCut]) -> list[MajorityCut]:
    """Return the cuts of `MajorityCuts`, in their order."""
    cuts = [cut for cut in possible if all(cut.cost_s < other.cost_s for other in possible if other.labs < cut.labs)]
    cuts.sort(key=lambda cut: cut.cost_s)
    # The first cut founds the club, and so should have every lab that will ever train.
    needed = frozenset[str]().union(*(cut.labs for cut in cuts))
    for cut in possible:
        if cut.labs == needed and cut.cost_s <= (1 + TOLERANCE) * cuts[0].cost_s:
            return [cut, *(other for other in cuts if other is not cut)]
    return cuts


class _Planner:
    def __init__(self, config: RunConfig, seats: Seats, held: Mapping[str, Collection[int]]) -> None:
        self._config = config
        self._seats = seats
        self._labs = seats.labs
        self._held = {lab: frozenset(held.get(lab, ())) for lab in self._labs}
        self._layers = LayerShares.of(seats.forecasts.costs.model, config.layout)
        embedding, *blocks, head = self._layers.shares
        self._block_shares = np.array(blocks)
        self._block_shares[0] += embedding
        self._block_shares[-1] += head
        self._states: dict[frozenset[str], CutState] = {}

    def cuts(self, *, with_all_labs: bool) -> MajorityCuts:
        limit = self._config.layout.max_model_share
        holdings = self._search(limit).best()
        pipelines = Pipelines(self._seats.parts(self._longest(limit)), holdings)
        majorities = {
            number: frozenset(lab for lab, is_member in zip(self._labs, row, strict=True) if is_member)
            for number, row in enumerate(members(len(self._labs)))
            if row.sum() >= majority_of(len(self._labs))
        }
        possible = [cut for pair in majorities.items() if (cut := self._cut(pipelines, *pair))]
        cuts = _worth_having(possible)
        if with_all_labs:
            cuts += [cut for cut in possible if len(cut.labs) == len(self._labs) and cut not in cuts]
        layers = dict(self._held)
        for cut in cuts:
            for seat, stage in zip(cut.seats, stages_of(cut.layers_per_stage), strict=True):
                layers[seat.lab] |= frozenset(stage_layers(stage))
        without_cut = tuple(labs for labs in majorities.values() if not any(cut.labs <= labs for cut in cuts))
        return MajorityCuts(
            cuts=tuple(self._with_times(cut, cuts) for cut in cuts),
            layers=layers,
            shares={lab: self._layers.share(own) for lab, own in layers.items()},
            fewest_with_all=self._layers.fewest_with_all(layers.values()),
            without_cut=without_cut,
            needed_limit=self._needed_limit() if without_cut else None,
        )

    def _with_times(self, cut: MajorityCut, cuts: Sequence[MajorityCut]) -> MajorityCut:
        state = self._states[cut.labs]
        others = [other.labs for other in cuts if other is not cut]
        nearest = min((len(labs ^ cut.labs) for labs in others), default=0)
        fetches_s = [state.fetch_s(self._states[labs]) for labs in others if len(labs ^ cut.labs) == nearest]
        keepers = len(self._labs) - majority_of(len(self._labs)) + 1
        return replace(
            cut,
            state_bytes=state.most_bytes,
            save_s=state.save_s(keepers),
            start_s=state.start_s,
            fetch_s=fmean(fetches_s or [0.0]),
        )

    def _longest(self, limit: float) -> int:
        """Return a bound of the blocks that a lab can hold."""
        return int(np.searchsorted(np.sort(self._block_shares).cumsum(), limit + 0.002, side="right"))

    def _search(self, limit: float) -> HoldingSearch:
        blocks = range(len(self._block_shares))
        held = np.array([[block + 1 in self._held[lab] for block in blocks] for lab in self._labs])
        boxes = self._seats.boxes
        by_lab = dict(zip((box.lab for box in boxes), time_shares([box.machine for box in boxes]), strict=True))
        parts = self._seats.parts(self._longest(limit))
        return HoldingSearch(parts, self._block_shares, limit, held, [by_lab[lab] for lab in self._labs])

    def _needed_limit(self) -> float | None:
        labs = len(self._labs)
        least = 100 * (labs - majority_of(labs) + 1) // labs  # each layer needs that many holders
        percents = range(max(least, math.floor(100 * self._config.layout.max_model_share + 1e-6) + 1), 100)
        place = bisect_left(percents, True, key=lambda percent: self._search(percent / 100).serves_all())
        return percents[place] / 100 if place < len(percents) else None

    def _cut(self, pipelines: Pipelines, number: int, labs: frozenset[str]) -> MajorityCut | None:
        """Return the best cut of a set, as a plan simulates it; None if there is none that would start."""
        if pipelines.costs[number] == math.inf:
            return None
        ranges = pipelines.ranges(number)
        # The search does not see the delay of further stages, which counts where the lines are the limit.
        ways = dict.fromkeys(
            tuple(stage for served in ranges for stage in self._seats.stages(*served, fewest=fewest))
            for fewest in (True, False)
        )
        simulated = [(cut, stages) for stages in ways if (cut := self._simulated(stages, labs))]
        if not simulated:
            return None
        cut, stages = min(simulated, key=lambda pair: pair[0].cost_s)
        boxes = [self._seats.boxes[seat] for seat, _ in stages]
        self._states[labs] = CutState(self._seats.forecasts.costs.sections, cut.layers_per_stage, boxes)
        return cut

    def _simulated(self, stages: Sequence[tuple[int, int]], labs: frozenset[str]) -> MajorityCut | None:
        """Return the cut that has this seat and this many blocks for each stage, if it would start."""
        train = self._config.train
        layers = tuple(blocks for _, blocks in stages)
        layout = RunLayout(layers, tuple((seat,) for seat, _ in stages), train.microbatch_size, train.num_microbatches)
        forecasts = self._seats.forecasts
        if not (forecasts.fits_memory(layout) and forecasts.starts(layout)):
            return None
        planned = forecasts.forecast(layout)
        seats = []
        taken = Counter[str]()
        for (seat, _), stage, use in zip(stages, stages_of(layers), planned.boxes or repeat(None), strict=False):
            box = self._seats.boxes[seat]
            degrees = use.degrees if use else self._processor_degrees(box)
            if degrees is None:
                return None
            main_bytes = forecasts.main_bytes(stage, box.machine, layout) if box.machine.on_gpu else 0.0
            seats.append(Seat(box.lab, box.machine.name, taken[box.machine.name], box.ranks.cards, degrees, main_bytes))
            taken[box.machine.name] += 1
        step_s = planned.forecast.seconds + planned.saving_s
        bound = bound_of(planned, [box.machine for box in self._seats.boxes])
        return MajorityCut(labs, layers, tuple(seats), step_s, planned.token_factor, bound=bound)

    def _processor_degrees(self, box: LabBox) -> Degrees | None:
        """Return the simplest degrees that use most of a box's ranks."""
        train = self._config.train
        model = self._seats.forecasts.costs.model  # that of a plan's config may lack its vocabulary
        choices = box.ranks.choices(model, train.microbatch_size, train.rows_together)
        return max(choices, key=lambda degrees: degrees.cards, default=None)
