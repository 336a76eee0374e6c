"""What would let an open run reach its loss sooner. Each change gets its own best layout, with the plan's settings."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from orchestrator.planning.layouts.large_models import tokens_of_larger
from orchestrator.planning.layouts.open_forecasts import OpenForecasts, lab_of
from orchestrator.planning.layouts.search import least_open_cost
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.run_plan import RunPlan
from orchestrator.telemetry.format.text import count
from sharding.plan.presets import parameter_count

DEPTHS = (1.25, 1.5, 2.0)
"""The deeper models that are tried have this many times the layers."""


@dataclass(frozen=True)
class Improvement:
    """One change, and what it gains."""

    change: str
    gain: float
    """How many times as soon the run would reach its loss."""
    is_up_to_lab: bool
    """Whether the lab can bring it about. It cannot choose its contributors' connections or habits."""
    settings: str = ""
    """The settings with which to plan again, if it is a change of the config."""


def improvements(plan: RunPlan) -> list[Improvement]:
    """Return the changes of a plan that has a lab, first those that are up to the lab, and each by their gain."""
    config = plan.chosen
    now_s = least_open_cost(config, OpenForecasts(config, plan.participants, plan.costs))
    found = []
    for change, is_up_to_lab, machines in _other_machines(plan.participants):
        cost_s = least_open_cost(config, OpenForecasts(config, machines, plan.costs), now_s)
        found.append(Improvement(change, now_s / min(now_s, cost_s), is_up_to_lab))
    if deeper := max(_deeper_models(plan, now_s), key=lambda one: one.gain, default=None):
        found.append(deeper)
    return sorted(found, key=lambda one: (not one.is_up_to_lab, -one.gain))


def _other_machines(machines: Sequence[PlannedParticipant]) -> Iterator[tuple[str, bool, list[PlannedParticipant]]]:
    """Yield each change in words, whether it is up to the lab, and the machines after it."""
    lab = lab_of(machines)
    assert lab is not None
    own = [one for one in machines if one.lab]
    others = [one for one in machines if not one.lab]
    yield "twice the lab's machines", True, 2 * own + others
    if not others:
        return
    yield "twice the contributors", True, own + 2 * others
    if min(lab.internet.up, lab.internet.down) < math.inf:
        faster = replace(lab, internet=replace(lab.internet, up=2 * lab.internet.up, down=2 * lab.internet.down))
        yield "twice the lab's bandwidth", True, [replace(one, lab=faster) for one in own] + others
    if any(one.connection.up < math.inf for one in others):
        faster_homes = [replace(one, connection=replace(one.connection, up=2 * one.connection.up)) for one in others]
        yield "contributors with twice the uplink", False, own + faster_homes
    yield "contributors that stay twice as long", False, own + [replace(one, stay_s=2 * one.stay_s) for one in others]


def _deeper_models(plan: RunPlan, now_s: float) -> Iterator[Improvement]:
    """A deeper model needs fewer tokens for a loss. Where uplinks limit the run, its further layers cost little."""
    model = plan.costs.model
    if model.is_pretrained or model.generic or model.block:
        return
    config = plan.chosen
    for layers in sorted({round(depth * model.num_layers) for depth in DEPTHS} - {model.num_layers}):
        parameters = parameter_count(replace(model, num_layers=layers))
        tokens = tokens_of_larger(parameter_count(model), plan.tokens, parameters)
        deeper = replace(config, model=replace(config.model, num_layers=layers))
        cost_s = least_open_cost(deeper, OpenForecasts(deeper, plan.participants), now_s * plan.tokens / tokens)
        if cost_s < math.inf:
            steps = math.ceil(tokens / plan.best.tokens)
            yield Improvement(
                f"a deeper model, of {count(parameters)} parameters and {count(tokens)} tokens",
                now_s * plan.tokens / (cost_s * tokens),
                is_up_to_lab=True,
                settings=f"model.num_layers={layers} layout.layers_per_stage=[] train.steps={steps}",
            )
