"""What any range of blocks costs a lab, on all of its cards or on half of them.

Costs add up along a pipeline: each is a microbatch's time in a stage, to the power of `POWER`. The slowest stage
dominates their sum. Yet of two cuts with an equally slow one, that with fewer and more even stages costs less.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import reduce

import numpy as np

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.forecasts import LayoutForecasts
from orchestrator.planning.layouts.link_rates import line_rate
from orchestrator.planning.layouts.placement import Floats
from orchestrator.planning.machines.box import Box
from orchestrator.planning.machines.participant import PlannedParticipant, Site
from orchestrator.planning.steps.connections import HomeConnection
from sharding.plan.partition import StageSpec, first_stage_layers

POWER = 16

Chain = tuple[int, ...]
"""The numbers of seats that serve neighbouring stages. Some of them may get none."""


@dataclass(frozen=True)
class LabBox:
    """One machine of a lab."""

    lab: str
    machine: PlannedParticipant
    ranks: Box
    """Its cards, or its ranks on a processor."""


@dataclass(frozen=True)
class Part:
    """Some of a lab's cards, which serve one range of blocks."""

    chains: tuple[Chain, ...]
    """The ways in which they can do that."""
    costs: Floats
    """By the first block and the end of the range. It is infinite for a range that does not fit."""


@dataclass(frozen=True, eq=False)
class LabParts:
    """The ways in which a lab appears in a pipeline: once, or twice."""

    whole: Part
    halves: tuple[Part, Part] | None
    """In their order in a pipeline; None if its cards cannot be divided."""


class Seats:
    """The participants that the labs' boxes can form: each box as a whole, and the halves of a lab's only box.

    Several boxes of a lab are consecutive stages, so that only the ends of their range use the lab's link.

    Args:
        config: of the run. All cuts have its microbatches.
        boxes: of all labs.
        splits: whether a lab's only box may serve two stages.
    """

    def __init__(self, config: RunConfig, boxes: Sequence[LabBox], *, splits: bool) -> None:
        self.labs = list(dict.fromkeys(box.lab for box in boxes))
        self.boxes: list[LabBox] = []
        """By the number of the seat."""
        self._forms: dict[str, list[tuple[int, Chain]]] = {lab: [] for lab in self.labs}
        """For each box of a lab, the fastest first: its seat as a whole, and those of its halves."""
        sizes = Counter(box.lab for box in boxes)
        for box in sorted(boxes, key=lambda box: -box.machine.flops):
            is_divisible = box.ranks.cards > 1 or not box.machine.on_gpu
            halves = [_half(box)] * 2 if splits and is_divisible and sizes[box.lab] == 1 else []
            first = len(self.boxes)
            self.boxes += map(_at_site, [box, *halves])
            self._forms[box.lab].append((first, tuple(range(first + 1, len(self.boxes)))))
        self.forecasts = LayoutForecasts(config, [box.machine for box in self.boxes])
        self._train = config.train
        self._blocks = config.model.num_layers
        self._box_count = len(boxes)
        self._longest = 0
        self._costs: dict[tuple[object, ...], Floats] = {}
        flops = self.forecasts.costs.without_memory(self._stage(0, self._blocks, 1)).flops
        self._tokens = config.train.microbatch_size * config.train.seq_len
        self._unit_s = self._tokens * flops / sum(box.machine.flops for box in boxes)
        """Times are relative to this one, so that their powers stay in range."""

    def parts(self, longest: int) -> list[LabParts]:
        """Return those of each lab, with stages of at most this many blocks. Pricing a stage takes milliseconds."""
        if longest > self._longest:
            self._longest = longest
            self._costs.clear()
        return [self._parts_of(self._forms[lab]) for lab in self.labs]

    def stages(self, part: Part, first: int, end: int, *, fewest: bool = False) -> list[tuple[int, int]]:
        """Return the seat and the blocks of each stage with which a part serves a range: fastest, or with `fewest`."""
        costs = {chain: self._chain_costs(chain)[first, end] for chain in part.chains}
        fitting = (chain for chain in part.chains if costs[chain] < math.inf)
        chain = min(fitting, key=len if fewest else costs.__getitem__)
        found = []
        for place, seat in enumerate(chain[:-1]):
            rest = self._chain_costs(chain[place + 1 :])
            middle = int(np.argmin(self._seat_costs(seat)[first] + rest[:, end]))
            found.append((seat, middle - first))
            first = middle
        return [(seat, blocks) for seat, blocks in (*found, (chain[-1], end - first)) if blocks]

    def _parts_of(self, forms: Sequence[tuple[int, Chain]]) -> LabParts:
        boxes = tuple(whole for whole, _ in forms)
        halves = forms[0][1]
        # Two stages on half the cards each can be faster than one, whose gradients would not fit.
        whole = self._part([boxes, halves] if halves else [boxes], line_share=1.0)
        divided = halves or boxes
        if len(divided) == 1:
            return LabParts(whole, None)
        return LabParts(whole, (self._part([divided[::2]], 0.5), self._part([divided[1::2]], 0.5)))

    def _part(self, chains: Sequence[Chain], line_share: float) -> Part:
        costs = np.minimum.reduce([self._chain_costs(chain) for chain in chains])
        np.fill_diagonal(costs, math.inf)
        rate = line_share * line_rate(self.boxes[chains[0][0]].machine)
        boundary_s = self._tokens * self.forecasts.bytes_per_token / rate
        positions = np.arange(self._blocks + 1)
        boundaries = (positions[:, None] > 0).astype(float) + (positions < self._blocks)
        return Part(tuple(chains), costs + (boundaries * boundary_s / self._unit_s) ** POWER)

    def _chain_costs(self, chain: Chain) -> Floats:
        def joined(before: Floats, after: Floats) -> Floats:
            costs: Floats = (before[:, :, None] + after).min(1)
            return costs

        return reduce(joined, map(self._seat_costs, chain))

    def _seat_costs(self, seat: int) -> Floats:
        """Return the costs of one stage. An empty one is free."""
        machine = self.boxes[seat].machine
        # The number of stages decides how many microbatches are in flight. Halves make about twice as many.
        is_half = all(seat != whole for whole, _ in self._forms[self.boxes[seat].lab])
        stages = max(3, self._box_count * (1 + is_half))
        key = (*machine.hardware, machine.on_gpu, is_half)
        if key not in self._costs:
            costs = np.full((self._blocks + 1, self._blocks + 1), math.inf)
            np.fill_diagonal(costs, 0.0)
            for first in range(self._blocks):
                shortest = first_stage_layers(self.forecasts.costs.model) if first == 0 else 1
                for end in range(first + shortest, min(first + self._longest, self._blocks) + 1):
                    seconds = self._microbatch_s(self._stage(first, end, stages), machine, is_half=is_half)
                    if seconds == math.inf:
                        break
                    costs[first, end] = (seconds / self._unit_s) ** POWER
            self._costs[key] = costs
        return self._costs[key]

    def _stage(self, first: int, end: int, stages: int) -> StageSpec:
        is_last = end == self._blocks
        index = 0 if first == 0 else stages - 1 if is_last else stages // 2
        return StageSpec(index, stages, first, end, first == 0, is_last)

    def _microbatch_s(self, stage: StageSpec, machine: PlannedParticipant, *, is_half: bool) -> float:
        """Return a microbatch's share of a step; infinity if the stage does not fit."""
        train = self._train
        costs = self.forecasts.costs
        if machine.box is not None:
            use = self.forecasts.passes.boxes.use(stage, machine, train.microbatch_size)
            return use.microbatch_s + use.step_s / train.num_microbatches if use.fits else math.inf
        if machine.memory < costs.memory(stage, train, 1, on_gpu=machine.on_gpu, has_bf16=machine.has_bf16):
            return math.inf
        # Two processes of one machine are not assumed to start their operations side by side.
        return costs.microbatch_s(stage, machine) + is_half * costs.without_memory(stage).microbatch_s


def _half(box: LabBox) -> LabBox:
    """Return half of a box. Two processes can share a single processor, but not a single card."""
    ranks = replace(box.ranks, cards=max(1, box.ranks.cards // 2))
    half = box.machine.part(min(0.5, ranks.cards / box.ranks.cards))
    return LabBox(box.lab, replace(half, box=half.box and ranks), ranks)


def _at_site(box: LabBox) -> LabBox:
    """Return a box with a site, so that its halves share its line."""
    site = box.machine.site or Site(box.lab, box.machine.connection, HomeConnection())
    return replace(box, machine=replace(box.machine, site=site))
