"""What would let an open run reach its loss sooner. Each change gets its own best layout, with the plan's settings."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from orchestrator.config.run_config import RunConfig
from orchestrator.config.sized_model import sized_model
from orchestrator.planning.closed_run import differing_settings, with_steps
from orchestrator.planning.layouts.open_forecasts import OpenForecasts, lab_of
from orchestrator.planning.layouts.ranking import MAX_MICROBATCHES
from orchestrator.planning.layouts.search import find_layouts, least_open_cost
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.worth import scaling_law
from orchestrator.planning.worth.reached_loss import priced, step_tokens, with_tokens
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
    fewest = _fewest_stages(plan)
    now_s = least_open_cost(config, OpenForecasts(config, plan.participants, plan.costs), fewest_stages=fewest)
    found = []
    for change, is_up_to_lab, machines in _other_machines(plan.participants):
        cost_s = least_open_cost(config, OpenForecasts(config, machines, plan.costs), now_s, fewest)
        found.append(Improvement(change, now_s / min(now_s, cost_s), is_up_to_lab))
    for variants in (_deeper_models(plan), _other_batches(plan)):
        gains = [_to_the_same_loss(plan, change, variant) for change, variant in variants]
        found += sorted(filter(None, gains), key=lambda one: -one.gain)[:1]
    return sorted(found, key=lambda one: (not one.is_up_to_lab, -one.gain))


def _fewest_stages(plan: RunPlan) -> int:
    """None of these changes makes a much shorter pipeline the best, and searching those takes most of the time."""
    return plan.best.layout.stages - 1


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


def _deeper_models(plan: RunPlan) -> Iterator[tuple[str, RunConfig]]:
    """A deeper model needs fewer tokens for a loss. Where uplinks limit the run, its further layers cost little."""
    config = plan.chosen
    model = config.model
    if model.is_pretrained or model.generic or model.has_custom_layers:
        return
    for layers in sorted({round(depth * model.num_layers) for depth in DEPTHS} - {model.num_layers}):
        uncut = replace(config.layout, layers_per_stage=[])
        deeper = replace(config, model=replace(model, num_layers=layers), layout=uncut)
        yield f"a deeper model of {count(parameter_count(sized_model(deeper)))} parameters", deeper


def _other_batches(plan: RunPlan) -> Iterator[tuple[str, RunConfig]]:
    """A smaller batch learns more from each token, and a larger one averages less often."""
    config = plan.chosen
    own = config.train.num_microbatches
    if config.model.is_pretrained:
        return
    for change, number in (("half the batch", own // 2), ("twice the batch", 2 * own)):
        if 1 <= number <= MAX_MICROBATCHES:
            yield change, replace(config, train=replace(config.train, num_microbatches=number))


def _to_the_same_loss(plan: RunPlan, change: str, config: RunConfig) -> Improvement | None:
    """Return what a config gains with as many tokens as the plan's loss takes; None if it cannot reach that."""
    layouts = find_layouts(with_tokens(config, plan.tokens), plan.participants, fewest_stages=_fewest_stages(plan))
    if not layouts:
        return None
    layout = layouts[0].layout
    prices = priced(config).prices
    parameters = prices.worth(config, layout.stages) * parameter_count(sized_model(config))
    tokens = scaling_law.tokens_for(plan.loss(), parameters, step_tokens(config))
    tokens *= prices.local_steps_factor(config, layout.most_replicas)
    if tokens == math.inf:
        return None
    other = replace(plan, chosen=config, layouts=layouts, configured=None, tokens=tokens)
    settings = differing_settings(plan.chosen, with_steps(config, tokens))
    return Improvement(
        f"{change} and {count(tokens)} tokens",
        plan.seconds_with_churn / other.seconds_with_churn,
        is_up_to_lab=True,
        settings=" ".join(f"{key}={value}" for key, value in settings.items()),
    )
