"""How much room the machines of an open run need on their disks, and how much they write in a day. All in bytes."""

from __future__ import annotations

import math
from dataclasses import dataclass

from actors.interface.spec import MIN_TIMEOUT_S
from actors.steps.open_run.settings import has_holders
from checkpoint.states.snapshot_folder import MAX_ROUND_STATES, MAX_ROUNDS, MAX_SNAPSHOTS
from orchestrator.planning.figures import DAY_S
from orchestrator.planning.layouts.state_times import stage_state_bytes
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.run_plan import RunPlan
from sharding.plan.optimizer_traits import common_values
from sharding.plan.partition import StageSpec, trained_parameters


@dataclass(frozen=True)
class DiskUse:
    """That of one machine."""

    room: float
    daily_writes: float


def state_bytes(plan: RunPlan, stage: StageSpec) -> int:
    """Return about the size of a stage's state: its weights, with the optimizer state that its replicas share."""
    return stage_state_bytes(plan.costs.sections, stage)


def home_disk(plan: RunPlan, stage: StageSpec) -> DiskUse:
    """Return that of a seat which is taken all day: its snapshots, and a fetched state for each stay."""
    interval = plan.chosen.train.local_snapshot_interval
    arrivals = [DAY_S / home.stay_s for home in _homes(plan, stage)]
    states = max([1.0, *arrivals]) + (DAY_S / plan.best.forecast.seconds / interval if interval else 0.0)
    if not _spares_disks(plan):
        states += sum(arrivals)
    kept = MAX_SNAPSHOTS + 2 if interval else 1  # one more is being written, and one is fetched
    return DiskUse(kept * state_bytes(plan, stage), states * state_bytes(plan, stage))


def founder_disk(plan: RunPlan, stage: StageSpec) -> DiskUse:
    """Return that of a holder, or of a card in a reserved stage."""
    holders = plan.chosen.layout.holders
    state = state_bytes(plan, stage)
    round_s = plan.best.forecast.seconds * plan.costs.round_steps
    rounds = DAY_S / round_s
    if not _spares_disks(plan):
        return DiskUse((MAX_SNAPSHOTS + 2) * state, rounds * state) if holders else home_disk(plan, stage)
    homes = _homes(plan, stage)
    is_alone = not homes and len(plan.best.layout.groups[stage.index]) == 1  # it sends nothing, and so rounds nothing
    model = plan.costs.model
    weights_share = trained_parameters(model, stage) / common_values(model, stage, plan.chosen.averaging)
    average = state * weights_share if is_alone else plan.costs.gradient_bytes(stage)
    states = rounds / min(MAX_ROUNDS, MAX_ROUND_STATES * state / average)
    # For a download that outlasts its round, one holder writes the state. The rounds are counted anew from there.
    downloads = [(state / home.connection.down + MIN_TIMEOUT_S["wan"], DAY_S / home.stay_s) for home in homes]
    if spilt := sum(min(1.0, seconds / round_s) * count for seconds, count in downloads) / holders:
        states = min(rounds, spilt / -math.expm1(-spilt / states))
    return DiskUse((MAX_ROUND_STATES + MAX_SNAPSHOTS + 1) * state, rounds * average + states * state)


def _homes(plan: RunPlan, stage: StageSpec) -> list[PlannedParticipant]:
    machines = (plan.participants[number] for number in plan.best.layout.groups[stage.index])
    return [machine for machine in machines if not machine.lab]


def _spares_disks(plan: RunPlan) -> bool:
    return has_holders(plan.chosen.layout) and plan.chosen.averaging.has_local_steps
