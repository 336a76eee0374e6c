"""What machines offer to a club, and the cut of the model that fits them."""

from __future__ import annotations

import contextlib
import json
import math
import os
import subprocess
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from itertools import product
from typing import Annotated

import numpy as np
import numpy.typing as npt
from annotated_types import Interval, MaxLen

from actors.shards.memory_fit import FreeMemory
from checkpoint.storage.free_space import free_bytes
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.installation.import_path import ROOT
from orchestrator.planning.fitting import OTHER_WORTH, fitted, is_tight, with_type
from orchestrator.planning.layouts.forecasts import LayoutForecasts, PlannedLayout, RunLayout
from orchestrator.planning.layouts.placement import Floats, Groups, Placement, PlacementSearch, StageCost, stages_of
from orchestrator.planning.layouts.room import Room
from orchestrator.planning.layouts.search import ClosedPlacements, simulated_layouts
from orchestrator.planning.layouts.site_placement import balanced
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.box import Box
from orchestrator.planning.machines.known_cards import (
    GEFORCE_SHARE,
    PRODUCT_SHARE,
    bus_of,
    card_of,
    gpu_named,
    training_flops,
)
from orchestrator.planning.machines.participant import PlannedParticipant, Site, cores_beside
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.two_stages import MUCH_FASTER
from sharding.config import LayoutConfig
from sharding.packages import installer
from sharding.plan.partition import StageSpec, is_within, share
from sharding.plan.splits import Degrees
from sharding.pretrained.access import check_access, room_for_weights
from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.published import has_bitsandbytes
from sharding.train_config import TrainConfig

USABLE_MEMORY = 0.85
"""The share of the free memory that a machine offers. Ray and checkpoints need the rest, and on a card the desktop."""
FULL_CARDS = "The model fits only if the GPUs keep all of their free memory: start no other program on them."
OF_TWO = "But the other two would together have the whole model, and lose it with either of their keys."
SPARE_DISK = 1_000_000_000
"""This many bytes of a disk are not offered for weights."""
LAST_RESORT = 1e6
"""A cut that leaves a machine out for lack of a package counts as this many times as slow."""
SUSTAINED = 0.4
"""The share of a device's peak FLOP/s that training is expected to reach."""

# Assumed for a home whose connection is not known.
USUAL_UP_MBPS = 20.0
USUAL_DELAY_MS = 15.0

LAB_NETWORK = HomeConnection.of_mbps(10_000, 10_000, 0.1)
"""Assumed between the machines of one lab, which share its line."""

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
    has_bf16: bool = True
    """Whether its GPUs have tensor cores for it. A stored offer may lack this field and the later ones."""
    machine_bytes: Annotated[int, Interval(ge=0, le=1 << 50)] | None = None
    """The machine's own memory, if `memory_bytes` is that of GPUs."""
    disk_bytes: Annotated[int, Interval(ge=0, le=1 << 60)] | None = None
    """The room for pretrained weights."""
    downloads: bool = True
    """Whether it has yet to download them."""
    has_4_bits: bool = True
    """Whether bitsandbytes works on its device, or will be installed if the run needs it."""
    cards: Annotated[int, Interval(ge=0, le=1_000_000)] = 0
    """The number of its cards, whose sums `memory_bytes` and `flops` are. With 0, its devices count as one."""
    degrees: Degrees | None = None
    """How these cards will share its stage. None: as the cut chooses."""
    bus_gbps: Annotated[float, Interval(ge=0, le=1e5)] = 0.0
    """The bus bandwidth between them; 0 if it is not known."""
    cores: Annotated[int, Interval(ge=0, le=1_000_000)] = 0
    """The CPU cores that Slurm has given its job on this node, or that its lab has declared; else 0."""


@dataclass(frozen=True, kw_only=True)
class DeclaredOffer(Offer):
    """A box that its lab has described in a participants file, before any job could measure it. It is never sent."""

    machine: PlannedParticipant
    """The box as a plan knows it, with its site. The cut reads this, and not the fields of a measurement."""
    ranks: Box
    """Its cards, or its ranks on a processor, with the degrees that the lab has chosen."""


@dataclass(frozen=True)
class Cut:
    """A layout, and who serves which stage."""

    layout: LayoutConfig
    stages: dict[str, int]
    """Name of an offer -> its stage. A machine that fits nowhere is left out."""
    seconds: float = 0.0
    """The approximate time of a step."""
    degrees: dict[str, Degrees] = field(default_factory=dict)
    """Name of an offer that states its cards -> how they share its stage."""


@dataclass(frozen=True)
class Shortfall:
    """Why a run cannot start yet."""

    covered: float
    """The share of the model that those who have come could hold."""
    sentence: str


def own_offer(config: RunConfig, name: str) -> Offer:
    """Measure this machine, within the limits that its person has set.

    Raises ConfigError, also if it could not get the pretrained model.
    """
    local = config.local
    needs_weights = config.model.is_pretrained and config.checkpoint.resumed is None  # later runs keep their stages
    try:
        downloads = needs_weights and check_access(config.model)
    except PretrainedError as error:
        raise ConfigError(str(error)) from None
    device, peak, free, has_4_bits = measured_device("cuda" if local.wants_cards else local.device, local.threads)
    on_gpu = bool(free.gpus)
    # A lab's job has asked for its cards in order to use them. A friend's second card may be for something else.
    is_labs_job = "SLURM_JOB_ID" in os.environ and is_exact_pretraining(config)
    cards = len(free.gpus) if on_gpu and is_labs_job and local.world_size == 1 else local.world_size
    memory = min(sorted(free.gpus)[-cards:]) * cards if on_gpu else free.machine
    sustained = GEFORCE_SHARE if "GeForce" in device and free.has_bf16 else SUSTAINED  # as in a plan
    flops = sustained * peak * cards * config.limits.compute_share
    rates = [rate for rate in (config.limits.up_mbps, config.emulate.up_mbps) if rate]
    offered = 1 << 50 if local.ignore_memory_estimate else int(USABLE_MEMORY * memory)
    offer = Offer(name, name, device[:80], offered, flops, min(rates, default=0.0), on_gpu, downloads=downloads)
    offer = replace(offer, cores=int(os.environ.get("SLURM_CPUS_ON_NODE") or 0))
    if on_gpu:
        beside = None if local.ignore_memory_estimate else int(USABLE_MEMORY * free.machine)
        offer = replace(offer, has_bf16=free.has_bf16, machine_bytes=beside)
        if cards > 1:
            offer = replace(offer, cards=cards, degrees=Degrees.of(local) if local.world_size > 1 else None)
    if needs_weights:
        room = room_for_weights(config.model, downloads=downloads, free_bytes=free_bytes)
        offer = replace(offer, disk_bytes=max(0, room - SPARE_DISK))
    will_install = config.mesh.has_ticket and bool(installer()) and not has_bitsandbytes()
    return replace(offer, has_4_bits=has_4_bits or will_install)


def measured_device(device: str, threads: int) -> tuple[str, float, FreeMemory, bool]:
    """Measure in a process of its own, or the driver would keep torch and a part of the GPU's memory for weeks."""
    command = [sys.executable, "-m", "orchestrator.planning.machines.this_machine", device, str(threads)]
    why = f"it takes more than {MEASURE_S:.0f} s"
    with contextlib.suppress(subprocess.TimeoutExpired):
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=MEASURE_S, check=False)
        if not done.returncode:
            name, peak, machine, gpus, has_bf16, has_4_bits = json.loads(done.stdout.splitlines()[-1])
            return name, peak, FreeMemory(machine, tuple(gpus), has_bf16), has_4_bits
        why = (done.stderr.strip().splitlines() or [f"exit code {done.returncode}"])[-1]
    raise ConfigError(f"The speed of this machine cannot be measured ({why}). `tessera doctor` looks for the cause.")


def cut_stages(config: RunConfig, offers: Sequence[Offer], *, stages: int = 0) -> Cut | Shortfall:
    """Return the fastest cut that uses the most machines, within their memory and each person's share.

    Labs get the fastest cut that a plan finds, even if that leaves some out; see `are_labs`.
    Every machine of it passes its own checks, for the training and for serving the model afterwards.

    The first offer is the host's, which has the text and so must get a stage. Microbatches stay as the config has them.
    `stages` or `layout.layers_per_stage` fix the cut, and `layout.replicas` is the least number for each stage.
    """
    found = _cut(config, offers, stages)
    return found if isinstance(found, Cut) else found()


def is_exact_pretraining(config: RunConfig) -> bool:
    """Whether a run trains a new model without local steps."""
    return not (config.model.is_pretrained or config.averaging.has_local_steps)


def are_labs(config: RunConfig, offers: Sequence[Offer]) -> bool:
    """Whether a club pre-trains on cards with exact steps. It is there for speed, and not to give everybody a part."""
    return is_exact_pretraining(config) and all(offer.on_gpu or isinstance(offer, DeclaredOffer) for offer in offers)


def _cut(config: RunConfig, offers: Sequence[Offer], stages: int) -> Cut | Callable[[], Shortfall]:
    """Return the cut, or a function that works out why there is none, which takes as long again."""
    planner = _Planner(config, offers)
    fixed = stages or len(config.layout.layers_per_stage)
    fewest = 1 if config.layout.max_model_share >= 1 else 2
    most = min(config.model.num_layers, len(offers), 2 if config.codec.even_bits else len(offers))
    counts = [fixed] if fixed else range(fewest, most + 1)
    if are_labs(config, offers) and (planned := planner.fastest(fixed, keeps_microbatches=True)):
        return planner.cut(planned.layout.layers, planned.layout.groups, planned.forecast.seconds)
    found = [one for count in counts for one in planner.placements(count) if planner.is_allowed(one)]
    if not found and len({one.person for one in offers}) < len(offers):  # perhaps two machines of one person clash
        largest = {one.person: one for one in sorted(offers, key=lambda one: (one is offers[0], one.memory_bytes))}
        return _cut(config, [one for one in offers if largest[one.person] is one], stages)
    if not found:
        return partial(planner.shortfall, max(fixed, fewest))
    best = min(found, key=planner.rank)
    return planner.cut(best.layers, best.groups, planner.rank(best)[-1])


def fitted_to(config: RunConfig, offers: Sequence[Offer], given: Collection[str], *, stages: int = 0) -> RunConfig:
    """Return the config with the open settings chosen for these machines; see `fitting.py`."""
    machines = _machines(config, offers)
    train = config.train
    rows = train.rows_together * config.local.row_ranks
    config = with_type(config, machines, given)

    def seconds(one: RunConfig) -> float:
        cut = _cut(one, offers, stages)
        if not isinstance(cut, Cut):
            return math.inf
        left_out = [offer for offer in offers if offer.name not in cut.stages]
        if one.codec.bits != config.codec.bits and (left_out or cut.layout.stages != 2):
            return math.inf
        lacks_package = one.model.frozen == "nf4" and not all(offer.has_4_bits for offer in left_out)
        return cut.seconds * (LAST_RESORT if lacks_package else 1.0)

    if are_labs(config, offers):
        config = with_planned_microbatches(config, offers, stages)
    elif is_tight(config, machines) and train.microbatch_size % rows == 0:  # a step has the same samples either way
        times = train.microbatch_size // rows
        counts = train.num_microbatches * times, train.validation_microbatches * times
        train = replace(train, microbatch_size=rows, num_microbatches=counts[0], validation_microbatches=counts[1])
        config = replace(config, train=train) if seconds(config) == math.inf else config
    return fitted(config, machines, given, seconds)


def with_planned_microbatches(config: RunConfig, offers: Sequence[Offer], stages: int = 0) -> RunConfig:
    """Return the config with the microbatches of the plan's best layout, unless its own are about as fast."""
    fixed = stages or len(config.layout.layers_per_stage)
    planner = _Planner(config, offers)
    best = planner.fastest(fixed, keeps_microbatches=False)
    if best is None:
        return config
    own = planner.fastest(fixed, keeps_microbatches=True)
    if own is not None and own.cost_s() <= OTHER_WORTH * best.cost_s():
        return config
    train = best.layout.applied_to(config.train)
    validated = config.train.validation_microbatches * config.train.microbatch_size
    return replace(config, train=replace(train, validation_microbatches=-(-validated // train.microbatch_size)))


def chosen_cut(
    config: RunConfig, offers: Sequence[Offer], given: Collection[str], *, stages: int = 0
) -> tuple[RunConfig, Cut | Shortfall, list[str]]:
    """Return the results of `fitted_to` and `cut_stages`, and sentences of advice for the members.

    The reserve of the cards is used only if the model does not fit otherwise.
    """

    def attempt(machines: Sequence[Offer]) -> tuple[RunConfig, Cut | Shortfall]:
        chosen = fitted_to(config, machines, given, stages=stages)
        return chosen, cut_stages(chosen, machines, stages=stages)

    chosen, cut = attempt(offers)
    full = [replace(one, memory_bytes=int(one.memory_bytes / USABLE_MEMORY)) if one.on_gpu else one for one in offers]
    has_cards = any(one.on_gpu for one in offers)
    if isinstance(cut, Shortfall):
        if has_cards and isinstance((tight := attempt(full))[1], Cut):
            return *tight, [FULL_CARDS]
        return chosen, cut, []
    advice = []
    if are_labs(chosen, offers):
        if left_out := [offer.name for offer in offers if offer.name not in cut.stages]:
            advice.append(f"No stage goes to {' and '.join(left_out)}: no cut that has room for more is faster.")
    elif has_cards and len(cut.stages) == len(offers) == 3:
        pairs = ((one, attempt([other for other in full if other is not one])[1]) for one in full[1:])
        seconds, name = min((pair.seconds if isinstance(pair, Cut) else math.inf, one.name) for one, pair in pairs)
        if cut.seconds >= MUCH_FASTER * seconds:
            advice.append(f"A club without {name} would train {cut.seconds / seconds:.1f} times as fast. {OF_TWO}")
    return chosen, cut, advice


def _machines(config: RunConfig, offers: Sequence[Offer]) -> list[PlannedParticipant]:
    for_labs = are_labs(config, offers)
    # No lab is left out for a line that is only a guess.
    usual = min((one.up_mbps for one in offers if one.up_mbps), default=0.0 if for_labs else USUAL_UP_MBPS)
    sites: dict[str, Site] = {}
    machines = []
    for offer in offers:
        if isinstance(offer, DeclaredOffer):
            machines.append(offer.machine)
            continue
        line = HomeConnection.of_mbps(offer.up_mbps or usual, 0, USUAL_DELAY_MS)
        machine = PlannedParticipant(
            offer.name,
            offer.flops,
            offer.memory_bytes,
            line,
            offer.on_gpu,
            has_bf16=offer.has_bf16,
            machine_memory=math.inf if offer.machine_bytes is None else offer.machine_bytes,
            disk=math.inf if offer.disk_bytes is None else offer.disk_bytes,
            downloads=offer.downloads,
            has_4_bits=offer.has_4_bits,
            free_cores=cores_beside(max(1, offer.cards), offer.cores),
        )
        if offer.on_gpu and offer.cards:
            machine = _as_box(config, offer, machine)
        if for_labs and sum(other.person == offer.person for other in offers) > 1:
            machine = replace(machine, site=sites.setdefault(offer.person, Site(offer.person, line, LAB_NETWORK)))
        machines.append(machine)
    return machines


def _as_box(config: RunConfig, offer: Offer, machine: PlannedParticipant) -> PlannedParticipant:
    gpu = gpu_named(offer.device)
    box = Box(offer.cards, offer.bus_gbps * 1e9 / 8 or bus_of(gpu, offer.cards))
    machine = replace(machine, box=box.keeping(offer.degrees) if offer.degrees else box)
    bf16 = config.local.compute_type(config.model.dtype, has_bf16=offer.has_bf16) == "bf16"
    # A data sheet also prices recomputation and the head, but not cards that are throttled or shared.
    if gpu is not None and offer.flops >= PRODUCT_SHARE * offer.cards * training_flops(gpu, bf16=bf16):
        return replace(machine, card=card_of(gpu, offer.cards, bf16=bf16))
    return machine


def _with_host(groups: Groups) -> Iterator[Groups]:
    """Yield the stages with the host in the place of each one's last machine in turn."""
    for stage, group in enumerate(groups):
        yield (*groups[:stage], (0, *group[:-1]), *groups[stage + 1 :])


class _LabForecasts(LayoutForecasts):
    """Lets the search of a plan find only layouts that a club can start."""

    def __init__(self, config: RunConfig, planner: _Planner, stages: int, *, keeps_microbatches: bool) -> None:
        super().__init__(config, planner.machines)
        self._planner = planner
        self._stages = stages
        self._keeps_microbatches = keeps_microbatches

    @cached_property
    def search(self) -> PlacementSearch:
        device_rates = self.passes.rates if self.passes.has_cards else None
        return self._planner.placement_search(device_rates, any_microbatches=not self._keeps_microbatches)

    def fits_memory(self, layout: RunLayout) -> bool:
        train = self._config.train
        if self._keeps_microbatches and (layout.microbatch_size != train.microbatch_size or layout.max_in_flight):
            return False
        room = self._planner.room_with(layout.applied_to(train))
        stages = zip(stages_of(layout.layers), layout.groups, strict=True)
        uses = self.box_uses(layout.layers, layout.groups, layout.microbatch_size, layout.max_in_flight)
        boxes_fit = all(use.fits for stage in uses for use in stage if use)
        return boxes_fit and all(room.fits(stage)[list(group)].all() for stage, group in stages)

    def starts(self, layout: RunLayout) -> bool:
        wanted = self._config.layout
        if self._stages not in (0, layout.stages) or wanted.layers_per_stage not in ([], list(layout.layers)):
            return False
        train = self._config.train
        rows = train.rows_together * self._config.local.row_ranks  # the config must stay valid for its own degrees
        if layout.microbatch_size != train.microbatch_size and layout.microbatch_size % rows:
            return False
        return layout.replicas >= wanted.replicas and self._planner.is_allowed(
            Placement(layout.layers, layout.groups, ())
        )


class _Planner:
    def __init__(self, config: RunConfig, offers: Sequence[Offer]) -> None:
        self._config = config
        self._offers = offers
        self._costs = StageCosts(config)
        self.machines = _machines(config, offers)
        self._forecasts = LayoutForecasts(config, self.machines)
        self.room_with = cache(partial(self._room, self.machines))
        self._search = self.placement_search()

    def _room(self, machines: Sequence[PlannedParticipant], train: TrainConfig | None = None) -> Room:
        store = replace(self._config.checkpoint, url=self._config.checkpoint.url or "kept")  # every member writes some
        return Room(replace(self._config, checkpoint=store, train=train or self._config.train), machines, is_club=True)

    def placement_search(
        self, device_rates: Callable[[StageSpec], Floats] | None = None, *, any_microbatches: bool = False
    ) -> PlacementSearch:
        model = self._config.model
        train = self._config.train
        rooms = [self.room_with(train)]
        if any_microbatches:
            sequences = train.num_microbatches * train.microbatch_size
            rows = train.rows_together
            rooms.append(self.room_with(replace(train, microbatch_size=rows, num_microbatches=sequences // rows)))

        def fits(stage: StageSpec) -> npt.NDArray[np.bool_]:
            fitting = rooms[0].fits(stage)
            return fitting if fitting.all() or len(rooms) == 1 else fitting | rooms[1].fits(stage)

        return PlacementSearch(self.machines, model.num_layers, self._cost, model, fits, device_rates)

    def fastest(self, stages: int, *, keeps_microbatches: bool) -> PlannedLayout | None:
        """Return the best layout that the search of a plan finds. `stages`: their number, or 0 for any."""
        config = self._config
        forecasts = _LabForecasts(config, self, stages, keeps_microbatches=keeps_microbatches)
        searched = ClosedPlacements.of(config, forecasts)
        placements = [*searched.further, *(self.placements(stages) if stages else ())]
        for placement in list(searched.coarse()):
            if not any(0 in group for group in placement.groups):  # the host has to hold a stage
                placements += filter(None, (balanced(forecasts, groups) for groups in _with_host(placement.groups)))
        layouts = simulated_layouts(config, forecasts, replace(searched, further=placements), only_best=True)
        return layouts[0] if layouts else None

    def cut(self, layers: Sequence[int], groups: Groups, seconds: float) -> Cut:
        config = self._config
        layout = replace(config.layout, stages=len(layers), layers_per_stage=list(layers), replicas=1)
        uses = self._forecasts.box_uses(layers, groups, config.train.microbatch_size)
        places = {}
        degrees = {}
        for stage, group in enumerate(groups):
            for number, use in zip(group, uses[stage], strict=True):
                places[self._offers[number].name] = stage
                if use is not None:
                    degrees[self._offers[number].name] = use.degrees
        return Cut(layout, places, seconds, degrees)

    def _cost(self, stage: StageSpec) -> StageCost:
        """A stage is above the exact limit only if so few stages leave no choice, as with two halves."""
        cost = self._costs.without_memory(stage)  # `Room` knows what each kind of machine needs
        limit = self._config.layout.max_model_share
        if math.isinf(cost.memory) or (stage.stages * limit > 1.01 and share(self._costs.model, stage) > limit):
            return replace(cost, memory=math.inf)
        return cost

    def placements(self, stages: int) -> Iterator[Placement]:
        layout = self._config.layout
        count = len(self._offers)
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
        layout = self._config.layout
        most = self._most(self.machines, stages)
        remedies = " ".join(self._remedies(most, stages))
        if not most[0]:
            too_small = "The host's machine has too little free memory for even one layer of this model."
            return Shortfall(0.0, remedies or too_small)
        needed = stages * layout.replicas
        covered = min(sum(most), len(most) / needed, 0.99)
        more = max(1, needed - len(most), math.ceil((1 - sum(most)) / max(most) - 0.01))
        machines = "1 more machine like these is" if more == 1 else f"{more} more machines like these are"
        text = f"At least {machines} needed. Nobody may hold more than {layout.max_model_share:.0%} of the model."
        return Shortfall(covered, f"{text} {remedies}".rstrip())

    def _remedies(self, most: Sequence[float], stages: int) -> Iterator[str]:
        """Yield a sentence for each lack that keeps machines from holding as much as their devices could."""
        supplied = {
            "a bitsandbytes that works (`pip install bitsandbytes`)": [
                replace(one, has_4_bits=True) for one in self.machines
            ],
            "more free disk space": [replace(one, disk=math.inf) for one in self.machines],
            "more free main memory": [replace(one, machine_memory=math.inf) for one in self.machines],
        }
        for lack, machines in supplied.items():
            if machines != self.machines:
                shares = zip(machines, most, self._most(machines, stages), strict=True)
                if names := [one.name for one, now, then in shares if then > now]:
                    yield f"With {lack}, {' and '.join(names)} could hold more."

    def _most(self, machines: Sequence[PlannedParticipant], stages: int) -> list[float]:
        """Return the largest share of the model that each machine could hold."""
        room = self._room(machines)
        most = np.zeros(len(machines))
        for blocks, first in product(range(1, self._config.model.num_layers + 1), (False, True)):
            stage = StageSpec(1 - first, max(2, stages), 0, blocks, first, False)
            if math.isfinite(self._cost(stage).memory):
                most = np.maximum(most, room.fits(stage) * share(self._costs.model, stage))
        return list(map(float, most))
