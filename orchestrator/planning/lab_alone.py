"""The soonest that a lab reaches the loss of an open run by itself, with the model and the batch that suit it best."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, NamedTuple

from actors.steps.pipeline.schedules import schedule_of
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.closed_run import layout_settings, with_layout, with_steps, without_contributors
from orchestrator.planning.figures import DAY_S
from orchestrator.planning.layouts.card_work import is_counted
from orchestrator.planning.layouts.forecasts import LayoutForecasts, PlannedLayout
from orchestrator.planning.layouts.placement import Placement, stages_of
from orchestrator.planning.layouts.search import ESTIMATE_ERROR, best_placements, find_layouts, least_estimate
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.worth import scaling_law
from orchestrator.planning.worth.reached_loss import step_tokens
from sharding.config import ModelConfig
from sharding.local_config import Switch
from sharding.plan.presets import parameter_count

IN_FLIGHT = (16, 0, 12, 6, 3)
"""The values of `train.max_in_flight` that are tried. 0 is the usual one."""
CARDS_IN_FLIGHT = (6, 8, 10, 12, 0)
"""The same for known cards, which recompute only the blocks for which they have no room."""
PLACEMENTS = 3
"""The number of placements for which batches, codecs and averages are compared."""
FINALISTS = 2
"""For each division of the lab's cards, this many models are searched in full, after a rough estimate of all."""
_MOST_TUNING = 1.1
"""The full search is assumed to gain at most this factor on the rough estimate."""
EXACT_BITS: Final = 32
ROUNDED_BITS: Final = 8
"""Rounding to 8 bits has cost no measurable loss, between stages or in averages. So the lab may use it, too."""
SIZES = (1.0, 0.7)
"""The models that are planned, relative to the best by the law alone. A smaller one may fit without recomputation."""
_SIZES_OF_BOXES = (1.0, 0.9, 0.8, 0.7)
"""The speed of a box jumps where its gradients or its optimizer begin to fit, so more models are tried."""
_MOST_JUMP = 1.15
"""A model in between is assumed to be at most this many times as good as the better one of those beside it."""


@dataclass(frozen=True)
class LabAlone:
    """The lab's best layout without contributors."""

    machines: int
    """The number of machines that it uses."""
    stages: int
    tokens_per_s: float
    days: float
    settings: str
    """The settings that make the config of the open run into this one."""
    parameters: int = 0
    tokens: float = 0.0
    batch: int = 0
    """The tokens of a step."""
    offloading_bytes: float = 0.0
    """The main memory of the participants that offload their optimizer."""


def lab_alone(plan: RunPlan) -> LabAlone | None:
    """Return the best that the lab's machines do by themselves; None if the model does not fit them."""
    machines = [replace(one, connection=one.lab.network, lab=None) for one in plan.participants if one.lab]
    return best_alone(plan, [machines])


def best_alone(
    plan: RunPlan, choices: Sequence[Sequence[PlannedParticipant]], *, keeps_run: bool = False
) -> LabAlone | None:
    """Return the soonest that a lab reaches a plan's loss; None if no model for that fits.

    Args:
        plan: whose loss it has to reach.
        choices: the ways in which the lab's cards can form participants.
        keeps_run: whether the lab has to keep the plan's model and batch.
    """
    closed = _among_friends(replace(plan.chosen, codec=plan.config.codec))
    has_boxes = any(machine.is_lab for machines in choices for machine in machines)
    models = [plan.costs.model] if keeps_run else _models(plan, _SIZES_OF_BOXES if has_boxes else SIZES)

    def trainings_of(machines: Sequence[PlannedParticipant], some: Iterable[ModelConfig]) -> list[_Training]:
        groups = (ways for model in some for ways in _ways_to_fit(replace(closed, model=model), machines))
        return [_Training(plan, ways, machines, keeps_batch=keeps_run) for ways in groups]

    # The smallest and the largest model show which divisions of the cards are worth trying with those in between.
    between = models[1:-1]
    outer = [model for model in models if model not in between]
    by_choice = [trainings_of(machines, outer) for machines in choices]
    if between:
        by_choice = [own + trainings_of(own[0].machines, between) for own in _promising(by_choice, _MOST_JUMP)]
    finalists = (sorted(own, key=_Training.rough_seconds)[:FINALISTS] for own in _promising(by_choice, _MOST_TUNING))
    winners = [min(own, key=lambda training: training.best.seconds) for own in finalists]
    best = None
    for training in sorted(winners, key=lambda training: training.best.seconds):
        seconds, config = training.best
        if seconds == math.inf or (best is not None and seconds > (1 + ESTIMATE_ERROR) * best.days * DAY_S):
            break
        if (alone := _simulated(plan, config, training.machines)) and (best is None or alone.days < best.days):
            best = alone
    return best


def _promising(groups: Sequence[list[_Training]], factor: float) -> list[list[_Training]]:
    """Return the groups whose best rough estimate is within a factor of the best of all."""
    least = [min(map(_Training.rough_seconds, group), default=math.inf) for group in groups]
    return [group for group, seconds in zip(groups, least, strict=True) if group and seconds <= factor * min(least)]


def _simulated(plan: RunPlan, config: RunConfig, machines: Sequence[PlannedParticipant]) -> LabAlone | None:
    layouts = find_layouts(config, machines, only_best=True)
    if not layouts:
        return None
    best = _with_best_depth(config, machines, layouts[0])
    layout = best.layout
    tokens = _tokens(plan, config)
    offloading_bytes = _offloading_bytes(LayoutForecasts(config, machines), best)
    config = with_layout(config, best)
    if not config.model.is_pretrained:
        config = with_steps(config, tokens)
    return LabAlone(
        machines=len(best.members),
        stages=layout.stages,
        tokens_per_s=best.tokens_per_s,
        days=tokens / best.tokens_per_s / DAY_S,
        settings=layout_settings(plan.config, config),
        parameters=parameter_count(config.model),
        tokens=tokens,
        batch=best.tokens,
        offloading_bytes=offloading_bytes,
    )


def _offloading_bytes(forecasts: LayoutForecasts, planned: PlannedLayout) -> float:
    stages = stages_of(planned.layout.layers)
    total = 0.0
    for use, replica, member in zip(planned.boxes, planned.step.replicas, planned.members, strict=False):
        if use is not None and use.degrees.offload != "none":
            total += forecasts.main_bytes(stages[replica.stage], forecasts.participants[member], planned.layout)
    return total


def _with_best_depth(
    config: RunConfig, machines: Sequence[PlannedParticipant], planned: PlannedLayout
) -> PlannedLayout:
    """Try more microbatches in flight. The estimate that has chosen their number misses the stalls of too few."""
    forecasts = LayoutForecasts(config, machines)
    layout = planned.layout
    in_flight = schedule_of(layout.applied_to(config.train)).in_flight(layout.stages)
    for more in range(in_flight + 2, 2 * layout.stages + 1, 2):
        deeper = replace(layout, max_in_flight=more)
        if not forecasts.fits_memory(deeper):
            break
        other = forecasts.forecast(deeper)
        if other.tokens_per_s <= planned.tokens_per_s:
            break
        planned = other
    return planned


def days_alone(plan: RunPlan, alone: LabAlone, loss: float) -> float:
    """Return the lab's days for another loss than the plan's, if its speed is inverse to the size of its model."""
    if plan.chosen.model.is_pretrained:
        return alone.days
    largest = parameter_count(plan.costs.model)
    planned = scaling_law.least_work(plan.loss(), largest, alone.batch)
    return alone.days * scaling_law.least_work(loss, largest, alone.batch) / planned


def _models(plan: RunPlan, shares: Sequence[float]) -> list[ModelConfig]:
    """Return the plain models that are worth planning."""
    model = plan.costs.model
    if model.is_pretrained or model.generic or model.has_custom_layers:
        return [model]
    loss = plan.loss()
    best = scaling_law.cheapest_size(loss, parameter_count(model))
    sized = {parameter_count(smaller): smaller for smaller in _no_larger(model)}
    enough = [size for size in sized if scaling_law.tokens_for(loss, size) < math.inf]
    nearest = {min(enough, key=lambda size: abs(size - share * best)) for share in shares}
    return [sized[size] for size in sorted(nearest)]


def _no_larger(model: ModelConfig) -> Iterator[ModelConfig]:
    """Yield the model with down to a third of its layers, and then the same at half the width."""
    for layers in range(model.num_layers, model.num_layers // 3, -1):
        yield replace(model, num_layers=layers)
    if model.num_heads % 2 == 0 and model.hidden_size % 32 == 0:
        heads = model.num_heads // 2
        narrower = replace(model, hidden_size=model.hidden_size // 2, intermediate_size=model.intermediate_size // 2)
        yield from _no_larger(replace(narrower, num_heads=heads, num_kv_heads=math.gcd(heads, model.num_kv_heads)))


def _tokens(plan: RunPlan, config: RunConfig) -> float:
    if config.model.is_pretrained:
        return plan.tokens
    return scaling_law.tokens_for(plan.loss(), parameter_count(config.model), step_tokens(config))


class _Estimate(NamedTuple):
    """About the seconds in which a config reaches the plan's loss."""

    seconds: float
    config: RunConfig


class _Training:
    """One model on one division of the lab's cards, and the search for its batch, codec and averages.

    Args:
        plan: whose loss it has to reach.
        ways: a group of `_ways_to_fit`.
        machines: the participants that the cards form.
        keeps_batch: whether the lab has to keep the plan's batch.
    """

    def __init__(
        self, plan: RunPlan, ways: Sequence[RunConfig], machines: Sequence[PlannedParticipant], *, keeps_batch: bool
    ) -> None:
        self.machines = machines
        self._plan = plan
        self._ways = ways
        self._keeps_batch = keeps_batch or ways[0].model.is_pretrained
        # Searching takes most of the time, and the best placements hardly depend on what is tried below.
        self._placements = _distinct(best_placements(ways[-1], machines, PLACEMENTS), machines)
        self._known: dict[tuple[int, int, str], _Estimate] = {}

    def rough_seconds(self) -> float:
        """Return the seconds with the usual number of microbatches in flight, at a third of the cost of `best`."""
        return self._with_best_batch(self._estimate(self._ways[-1])).seconds

    @cached_property
    def best(self) -> _Estimate:
        """The result of the search."""
        batch = self._with_best_batch(self._soonest(self._ways)).config.train.num_microbatches
        config = self._soonest(_with_batch(way, batch) for way in self._ways).config
        return self._soonest([replace(config, codec=replace(config.codec, name="dense")), config])

    def _with_best_batch(self, best: _Estimate) -> _Estimate:
        """A smaller batch learns more from each token, but fills and drains the pipeline more often."""
        while not self._keeps_batch and (microbatches := best.config.train.num_microbatches) > 1:
            halved = self._estimate(_with_batch(best.config, microbatches // 2))
            if halved.seconds >= best.seconds:
                break
            best = halved
        return best

    def _soonest(self, configs: Iterable[RunConfig]) -> _Estimate:
        return min(map(self._estimate, configs), key=lambda estimate: estimate.seconds)

    def _estimate(self, config: RunConfig) -> _Estimate:
        """Return that of a config with the better kind of averages. Only replicas gain by rounding them."""
        key = (config.train.max_in_flight, config.train.num_microbatches, config.codec.name)
        if key not in self._known:
            replicated = {one: size for one, size in self._placements.items() if max(map(len, one.groups)) > 1}
            estimates = [self._with_bits(config, EXACT_BITS, self._placements)]
            if replicated:
                estimates.append(self._with_bits(config, ROUNDED_BITS, replicated))
            self._known[key] = min(estimates, key=lambda estimate: estimate.seconds)
        return self._known[key]

    def _with_bits(self, config: RunConfig, bits: int, placements: Mapping[Placement, int]) -> _Estimate:
        config = replace(config, averaging=replace(config.averaging, bits=bits))
        step_s = least_estimate(config, self.machines, placements)
        return _Estimate(step_s * _tokens(self._plan, config) / step_tokens(config), config)


def _distinct(placements: Mapping[Placement, int], machines: Sequence[PlannedParticipant]) -> dict[Placement, int]:
    """Return the placements without those that only exchange equal machines."""
    kinds = [replace(machine, name="") for machine in machines]
    found: dict[object, Placement] = {}
    for placement in placements:
        groups = tuple(tuple(kinds[number] for number in group) for group in placement.groups)
        found.setdefault((placement.layers, groups), placement)
    return {placement: placements[placement] for placement in found.values()}


def _with_batch(config: RunConfig, microbatches: int) -> RunConfig:
    return replace(config, train=replace(config.train, num_microbatches=microbatches))


def _ways_to_fit(config: RunConfig, machines: Sequence[PlannedParticipant]) -> Iterator[list[RunConfig]]:
    """Yield groups of configs that can share their placements. These are searched with the last one of a group.

    Computing activations again costs up to a quarter of the speed. Fewer microbatches in flight may cost less.
    """

    def way(recomputes: Switch, in_flight: int) -> RunConfig:
        local = replace(config.local, activation_checkpointing=recomputes)
        return replace(config, local=local, train=replace(config.train, max_in_flight=in_flight))

    if is_counted(config.model) and all(machine.card for machine in machines):
        yield [way("auto", in_flight) for in_flight in CARDS_IN_FLIGHT]
        return
    yield [way(True, 0)]
    for in_flight in IN_FLIGHT:
        yield [way(False, in_flight)]


def _among_friends(config: RunConfig) -> RunConfig:
    """Return the config without all that only strangers and the internet make necessary."""
    closed = without_contributors(config)
    return replace(
        closed,
        model=replace(closed.model, codec_ends=""),
        layout=replace(closed.layout, max_model_share=1.0),
        codec=replace(closed.codec, name="quantized", forward="int8", backward="int8", overrides=[], bits=0.0),
        averaging=replace(closed.averaging, interval=1, flowing=False),
        consensus=replace(closed.consensus, liars=0, check_share=0.0),
        mesh=replace(closed.mesh, profile="lan"),
        train=replace(closed.train, max_in_flight=0),
    )
