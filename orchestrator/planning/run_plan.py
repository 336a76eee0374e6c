"""The plan of a run: how fast its config is, and the best layouts for its participants."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.planning.layouts.configured import configured_run
from orchestrator.planning.layouts.forecasts import LayoutForecasts, PlannedLayout, RunLayout
from orchestrator.planning.layouts.placement import PlacementSearch
from orchestrator.planning.layouts.search import find_layouts
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.setting_changes import SettingChange, setting_changes
from sharding.plan.partition import partition

TOLERANCE = 0.03
"""A layout with fewer stages is better even if its step takes this much longer, which is a plan's usual error. Each
further boundary costs traffic, adds a codec's error, and is one more place where the run can lose a stage."""


@dataclass(frozen=True)
class RunPlan:
    """What `tessera plan` shows."""

    costs: StageCosts
    participants: Sequence[PlannedParticipant]
    configured: PlannedLayout | None
    """The layout of the config; None if it does not fit the participants."""
    layouts: Sequence[PlannedLayout]
    """The best layout for each of some numbers of stages: the best of all, then the others by their speed."""
    changes: Sequence[SettingChange]
    """What other settings would do to the speed of the best layout."""
    tokens: float
    """Tokens that the run trains."""

    @property
    def best(self) -> PlannedLayout:
        """The layout with the fewest stages of those that are about the fastest, with the timeline of its step."""
        return self.layouts[0]


def plan_run(
    config: RunConfig,
    participants: Sequence[PlannedParticipant] | None,
    tokens: float,
    measured_flops: Callable[[int], float],
) -> RunPlan:
    """Return the plan of a run. Raises ConfigError if no layout fits the participants.

    Args:
        config: of the run.
        participants: None for those that the config starts.
        tokens: that the run should train; 0 for those of the config.
        measured_flops: see `configured_run`.
    """
    layout: RunLayout | None
    if participants is None:
        participants, layout = configured_run(config, measured_flops)
    else:
        layout = _configured_layout(config, participants)
    forecasts = LayoutForecasts(config, participants)
    layouts = find_layouts(config, participants)
    if not layouts:
        raise ConfigError(_why_nothing_fits(config, len(participants)))
    configured = forecasts.forecast(layout) if layout is not None else None
    if configured is not None and configured.forecast.seconds <= layouts[0].forecast.seconds:
        layouts = [configured, *(one for one in layouts if one.layout.stages != configured.layout.stages)]
    longest = (1 + TOLERANCE) * layouts[0].forecast.seconds
    chosen = min((one for one in layouts if one.forecast.seconds <= longest), key=lambda one: one.layout.stages)
    best, others = forecasts.forecast(chosen.layout, record=True), [one for one in layouts if one is not chosen]
    changes = setting_changes(config, participants, best.layout)
    total = tokens or run_tokens(config)
    return RunPlan(forecasts.costs, participants, configured, [best, *others], changes, total)


def _why_nothing_fits(config: RunConfig, participants: int) -> str:
    stages, share = min(participants, config.model.num_layers), config.layout.max_model_share
    if stages < 2 and share < 1:
        return (
            f"No layout fits: with layout.max_model_share={share:g}, a run needs two participants or more, and a model "
            "of two layers or more."
        )
    return (
        f"No layout fits: with {stages} stages or fewer, a stage is larger than the participants' memory or "
        f"layout.max_model_share={share:g} allow. Add participants, or use a smaller model."
    )


def run_tokens(config: RunConfig) -> float:
    """Return the number of tokens that a run trains, and those with which it calibrates its codec."""
    train = config.train
    return float(config.total_steps * train.num_microbatches * train.microbatch_size * train.seq_len)


def _configured_layout(config: RunConfig, participants: Sequence[PlannedParticipant]) -> RunLayout | None:
    """Return the layout of the config with the best places for the participants; None if it does not fit them."""
    layout, train, costs = config.layout, config.train, StageCosts(config)
    if layout.stages * layout.replicas > len(participants):
        return None
    stages = partition(costs.model, layout.stages, layout.layers_per_stage)
    search = PlacementSearch(participants, costs.model.num_layers, costs.of)
    placement = search.place([len(stage.layers) for stage in stages], layout.replicas)
    if placement.rate < 0:
        return None
    return RunLayout(placement.layers, placement.groups, train.microbatch_size, train.num_microbatches)
