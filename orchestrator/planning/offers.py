"""What machines offer to a hosted training, and the cut of the model that fits them."""

from __future__ import annotations

import contextlib
import json
import math
import subprocess
import sys
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Annotated

from annotated_types import Interval, MaxLen

from actors.shards.memory_fit import FreeMemory
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.installation.import_path import ROOT
from orchestrator.planning.fitting import fitted, is_tight, with_type
from orchestrator.planning.layouts.forecasts import LayoutForecasts
from orchestrator.planning.layouts.placement import Placement, PlacementSearch, StageCost, stages_of
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.connections import HomeConnection
from sharding.config import LayoutConfig
from sharding.plan.partition import StageSpec, is_within, share

USABLE_MEMORY = 0.85
"""The share of the free memory that a machine offers. Ray and checkpoints need the rest."""
SUSTAINED = 0.4
"""The share of a device's peak FLOP/s that training is expected to reach."""
USUAL_UP_MBPS, USUAL_DELAY_MS = 20.0, 15.0
"""Assumed for a home whose connection is not known."""
MEASURE_S = 300.0
TRIALS = 300
"""Exchanges of machines that are tried for each number of stages, times machines."""


@dataclass(frozen=True)
class Offer:
    """What one machine can contribute."""

    name: Annotated[str, MaxLen(64)]
    person: Annotated[str, MaxLen(64)]
    """The machines of one person have one share of the model together."""
    device: Annotated[str, MaxLen(80)]
    memory_bytes: Annotated[int, Interval(ge=0, le=1 << 50)]
    flops: Annotated[float, Interval(ge=1, le=1e18)]
    """FLOP/s in training."""
    up_mbps: Annotated[float, Interval(ge=0, le=1e7)] = 0.0
    """0 if it is not known."""
    on_gpu: bool = False


@dataclass(frozen=True)
class Cut:
    """A layout, and who serves which stage."""

    layout: LayoutConfig
    stages: dict[str, int]
    """By the name of the offer. A machine that fits nowhere is left out."""
    seconds: float = 0.0
    """About how long a step takes."""


@dataclass(frozen=True)
class Shortfall:
    """Why a run cannot start yet."""

    covered: float
    """The share of the model that those who have come could hold."""
    sentence: str


def own_offer(config: RunConfig, name: str) -> Offer:
    """Measure this machine, within the limits that its person has set. Raises ConfigError."""
    local = config.local
    device, peak, free = _measured("cuda" if local.wants_cards else local.device, local.threads)
    on_gpu = bool(free.gpus)
    memory = min(sorted(free.gpus)[-local.world_size :]) * local.world_size if on_gpu else free.machine
    flops = SUSTAINED * peak * local.world_size * config.limits.compute_share
    rates = [rate for rate in (config.limits.up_mbps, config.emulate.up_mbps) if rate]
    offered = 1 << 50 if local.ignore_memory_estimate else int(USABLE_MEMORY * memory)
    return Offer(name, name, device[:80], offered, flops, min(rates, default=0.0), on_gpu)


def _measured(device: str, threads: int) -> tuple[str, float, FreeMemory]:
    """Measure in a process of its own, or the driver would keep torch and a part of the GPU's memory for weeks."""
    command = [sys.executable, "-m", "orchestrator.planning.machines.this_machine", device, str(threads)]
    why = f"it takes more than {MEASURE_S:.0f} s"
    with contextlib.suppress(subprocess.TimeoutExpired):
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=MEASURE_S, check=False)
        if not done.returncode:
            name, peak, machine, gpus = json.loads(done.stdout.splitlines()[-1])
            return name, peak, FreeMemory(machine, tuple(gpus))
        why = (done.stderr.strip().splitlines() or [f"exit code {done.returncode}"])[-1]
    raise ConfigError(f"The speed of this machine cannot be measured ({why}). `tessera doctor` looks for the cause.")


def cut_stages(config: RunConfig, offers: Sequence[Offer], *, stages: int = 0) -> Cut | Shortfall:
    """Return the fastest cut that uses the most machines, within their memory and each person's share.

    The first offer is the host's, which has the text and so must get a stage. Microbatches stay as the config has them.
    `stages` or `layout.layers_per_stage` fix the cut, and `layout.replicas` is the least number for each stage.
    """
    planner = _Planner(config, offers)
    fixed, fewest = stages or len(config.layout.layers_per_stage), 1 if config.layout.max_model_share >= 1 else 2
    counts = [fixed] if fixed else range(fewest, min(config.model.num_layers, len(offers)) + 1)
    found = [one for count in counts for one in planner.placements(count) if planner.is_allowed(one)]
    if not found and len({one.person for one in offers}) < len(offers):  # perhaps two machines of one person clash
        largest = {one.person: one for one in sorted(offers, key=lambda one: (one is offers[0], one.memory_bytes))}
        return cut_stages(config, [one for one in offers if largest[one.person] is one], stages=stages)
    if not found:
        return planner.shortfall(max(fixed, fewest))
    best = min(found, key=planner.rank)
    layout = replace(config.layout, stages=len(best.layers), layers_per_stage=list(best.layers), replicas=1)
    places = {offers[number].name: stage for stage, group in enumerate(best.groups) for number in group}
    return Cut(layout, places, planner.rank(best)[-1])


def fitted_to(config: RunConfig, offers: Sequence[Offer], given: Collection[str], *, stages: int = 0) -> RunConfig:
    """Return the config with the open settings chosen for these machines; see `fitting.py`."""
    machines, train = _machines(offers), config.train
    config, rows = with_type(config, machines, given), max(1 + train.has_pairs, config.local.data_parallel)

    def seconds(one: RunConfig) -> float:
        cut = cut_stages(one, offers, stages=stages)
        return cut.seconds if isinstance(cut, Cut) else math.inf

    if is_tight(config, machines) and train.microbatch_size % rows == 0:  # a step has the same samples either way
        times = train.microbatch_size // rows
        counts = train.num_microbatches * times, train.validation_microbatches * times
        train = replace(train, microbatch_size=rows, num_microbatches=counts[0], validation_microbatches=counts[1])
        config = replace(config, train=train) if seconds(config) == math.inf else config
    return fitted(config, machines, given, seconds)


def _machines(offers: Sequence[Offer]) -> list[PlannedParticipant]:
    usual = min((one.up_mbps for one in offers if one.up_mbps), default=USUAL_UP_MBPS)
    lines = [HomeConnection.of_mbps(one.up_mbps or usual, 0, USUAL_DELAY_MS) for one in offers]
    return [
        PlannedParticipant(one.name, one.flops, one.memory_bytes, line, one.on_gpu)
        for one, line in zip(offers, lines, strict=True)
    ]


class _Planner:
    def __init__(self, config: RunConfig, offers: Sequence[Offer]) -> None:
        self._config, self._offers, self._costs = config, offers, StageCosts(config)
        self._machines = _machines(offers)
        self._forecasts = LayoutForecasts(config, self._machines)
        self._search = PlacementSearch(self._machines, config.model.num_layers, self._cost, config.model)

    def _cost(self, stage: StageSpec) -> StageCost:
        """A stage is above the exact limit only if so few stages leave no choice, as with two halves."""
        cost, limit = self._costs.of(stage), self._config.layout.max_model_share
        if math.isinf(cost.memory) or (stage.stages * limit > 1.01 and share(self._costs.model, stage) > limit):
            return replace(cost, memory=math.inf)
        cpu, gpu = (self._costs.memory(stage, self._config.train, 1, on_gpu=on_gpu) for on_gpu in (False, True))
        return replace(cost, memory=cpu, gpu_memory=gpu)

    def placements(self, stages: int) -> Iterator[Placement]:
        layout, count = self._config.layout, len(self._offers)
        for replicas in sorted({layout.replicas, count // stages}) if stages * layout.replicas <= count else ():
            if layout.layers_per_stage:
                found = self._search.place(layout.layers_per_stage, replicas)
            else:
                found = self._search.search(stages, replicas, trials=TRIALS // count)
            if found.rate > 0:
                yield found
                filled = self._search.fill(found)
                yield replace(filled, layers=found.layers) if layout.layers_per_stage else filled

    def _largest_share(self, placement: Placement) -> float:
        held: dict[str, float] = {}
        for stage, group in zip(stages_of(placement.layers), placement.groups, strict=True):
            for person in {self._offers[number].person for number in group}:
                held[person] = held.get(person, 0.0) + share(self._costs.model, stage)
        return max(held.values())

    def is_allowed(self, placement: Placement) -> bool:
        has_host = any(0 in group for group in placement.groups)
        return has_host and is_within(self._largest_share(placement), self._config.layout.max_model_share)

    def rank(self, placement: Placement) -> tuple[int, bool, float]:
        seconds = self._forecasts.estimate(placement.layers, placement.groups, [self._config.train.num_microbatches])
        is_above = self._largest_share(placement) > self._config.layout.max_model_share
        return -sum(map(len, placement.groups)), is_above, float(seconds[0])

    def shortfall(self, stages: int) -> Shortfall:
        layout, most = self._config.layout, [self._most(one, stages) for one in self._offers]
        if not most[0]:
            return Shortfall(0.0, "The host's machine has too little free memory for even one layer of this model.")
        needed = stages * layout.replicas
        covered = min(sum(most), len(most) / needed, 0.99)
        more = max(1, needed - len(most), math.ceil((1 - sum(most)) / max(most) - 0.01))
        machines = "1 more machine like these is" if more == 1 else f"{more} more machines like these are"
        return Shortfall(
            covered, f"At least {machines} needed. Nobody may hold more than {layout.max_model_share:.0%} of the model."
        )

    def _most(self, offer: Offer, stages: int) -> float:
        """Return the largest share of the model that a machine could hold."""
        blocks = range(1, self._config.model.num_layers + 1)
        choices = [StageSpec(1 - first, max(2, stages), 0, n, first, False) for n in blocks for first in (False, True)]
        fitting = (
            one
            for one in choices
            if math.isfinite((cost := self._cost(one)).memory)
            and (cost.gpu_memory if offer.on_gpu else cost.memory) <= offer.memory_bytes
        )
        return max((share(self._costs.model, one) for one in fitting), default=0.0)
