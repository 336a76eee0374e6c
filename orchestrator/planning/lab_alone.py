"""The fastest that a lab trains by itself, on its own network and at no cost in loss."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.closed_run import differing_settings, without_contributors
from orchestrator.planning.figures import DAY_S
from orchestrator.planning.layouts.search import best_estimates, find_layouts
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.run_plan import RunPlan

IN_FLIGHT = (0, 12, 6, 3)
"""The values of `train.max_in_flight` that are tried. 0 is the usual one."""
BITS = (32, 8)
"""Rounding to 8 bits has cost no measurable loss, between stages or in averages. So the lab may use it, too."""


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


def lab_alone(plan: RunPlan) -> LabAlone | None:
    """Return the best that the lab's machines do by themselves; None if the model does not fit them."""
    machines = [replace(one, connection=one.lab.network, lab=None) for one in plan.participants if one.lab]
    closed = _among_friends(replace(plan.chosen, codec=plan.config.codec))
    estimate, config = _fastest(_ways_to_fit(closed), machines)
    dense = replace(config, codec=replace(config.codec, name="dense"))
    estimate, config = min(_fastest([dense], machines), (estimate, config), key=lambda pair: pair[0])
    layouts = find_layouts(config, machines) if estimate < math.inf else []
    if not layouts:
        return None
    best = layouts[0]
    layout = best.layout
    places = replace(
        config.layout, stages=layout.stages, replicas=layout.replicas, layers_per_stage=list(layout.layers)
    )
    settings = differing_settings(plan.config, replace(config, layout=places, train=layout.applied_to(config.train)))
    return LabAlone(
        machines=len(best.members),
        stages=layout.stages,
        tokens_per_s=best.tokens_per_s,
        days=plan.tokens / best.tokens_per_s / DAY_S,
        settings=" ".join(f"{key}={value}" for key, value in settings.items()),
    )


def _ways_to_fit(config: RunConfig) -> Iterator[RunConfig]:
    """Computing activations again costs a quarter of the speed. Fewer microbatches in flight may cost less."""
    yield replace(config, local=replace(config.local, activation_checkpointing=True))
    keeping = replace(config, local=replace(config.local, activation_checkpointing=False))
    for in_flight in IN_FLIGHT:
        yield replace(keeping, train=replace(config.train, max_in_flight=in_flight))


def _fastest(variants: Iterable[RunConfig], machines: Sequence[PlannedParticipant]) -> tuple[float, RunConfig]:
    """Return the estimate of the best variant's step, and that variant with the better number of bits."""
    found = list[tuple[float, RunConfig]]()
    for variant in variants:
        configs = [replace(variant, averaging=replace(variant.averaging, bits=bits)) for bits in BITS]
        found += zip(best_estimates(configs, machines), configs, strict=True)
    return min(found, key=lambda pair: pair[0])


def _among_friends(config: RunConfig) -> RunConfig:
    """Return the config without all that only strangers and the internet make necessary."""
    closed = without_contributors(config)
    return replace(
        closed,
        layout=replace(closed.layout, max_model_share=1.0),
        codec=replace(closed.codec, name="quantized", forward="int8", backward="int8", overrides=[], bits=0.0),
        averaging=replace(closed.averaging, interval=1, flowing=False),
        consensus=replace(closed.consensus, liars=0, check_share=0.0),
        mesh=replace(closed.mesh, profile="lan"),
        train=replace(closed.train, max_in_flight=0),
    )
