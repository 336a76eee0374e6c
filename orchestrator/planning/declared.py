"""The boxes that labs have declared, as offers for a cut, and the plan of that cut."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.forecasts import LayoutForecasts, RunLayout
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.box import Box
from orchestrator.planning.machines.participants_file import ParticipantEntry, SiteEntry, site_machines
from orchestrator.planning.offers import Cut, DeclaredOffer
from orchestrator.planning.run_plan import RunPlan, run_tokens
from sharding.plan.splits import Degrees

UNLIMITED_BYTES = 1 << 50


def declared_offers(
    config: RunConfig,
    given: Collection[str],
    site: SiteEntry,
    boxes: Mapping[str, ParticipantEntry],
    degrees: Degrees,
    chosen: Collection[str],
) -> list[DeclaredOffer]:
    """Return an offer for each box of a lab, which the cut prices as `tessera plan` does.

    Args:
        config: of the run, with its vocabulary.
        given: the keys of the settings that the host has set.
        site: the lab.
        boxes: its machines, by the names of their participants.
        degrees: the lab's own.
        chosen: the names of those of them that the cut has to keep.
    """
    is_type_open = "local.dtype" not in given and "model.dtype" not in given  # see `with_type`
    bf16 = is_type_open or config.local.compute_type(config.model.dtype, has_bf16=True) == "bf16"
    speed = partial(StageCosts(config).mean_flops_per_s, config.layout.stages)
    entries = [replace(entry, name=name) for name, entry in boxes.items()]
    offers = []
    for entry, machine in zip(entries, site_machines(site, entries, speed, bf16=bf16), strict=True):
        ranks = (machine.box or Box(entry.ranks, math.inf)).keeping(degrees, chosen)
        offers.append(
            DeclaredOffer(
                entry.name,
                site.name,
                entry.gpu or ("GPU" if machine.on_gpu else "CPU"),
                int(min(machine.memory, UNLIMITED_BYTES)),
                machine.flops,
                site.up_mbps,
                machine.on_gpu,
                cores=entry.cores or 0,
                machine=replace(machine, box=ranks) if machine.box else machine,
                ranks=ranks,
            )
        )
    return offers


def declared_plan(config: RunConfig, offers: Sequence[DeclaredOffer], cut: Cut) -> RunPlan:
    """Return the plan whose layout is this cut."""
    # With cuts, the labs do not train with the replicas of this one.
    replicas = 1 if config.layout.majority_cuts else cut.layout.replicas
    config = replace(config, layout=replace(cut.layout, replicas=replicas))
    machines = [offer.machine for offer in offers]
    groups = [
        tuple(number for number, offer in enumerate(offers) if cut.stages.get(offer.name) == stage)
        for stage in range(cut.layout.stages)
    ]
    train = config.train
    layout = RunLayout(tuple(cut.layout.layers_per_stage), tuple(groups), train.microbatch_size, train.num_microbatches)
    forecasts = LayoutForecasts(config, machines)
    planned = forecasts.forecast(layout)
    return RunPlan(forecasts.costs, machines, planned, [planned], (), run_tokens(config), config, config)
