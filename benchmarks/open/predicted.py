"""What the planner predicts for `open_8b.yaml`. Every plan is loaded as `train` would load it."""

from __future__ import annotations

import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import yaml

from actors.steps.pipeline.schedules import schedule_of
from orchestrator.config.loading import given_keys, load
from orchestrator.installation.run_configs import OPEN_PARTICIPANTS, RUN_CONFIGS
from orchestrator.planning.closed_run import differing_settings
from orchestrator.planning.command import make_plan
from orchestrator.planning.lab_needs import lab_needs, state_bytes
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.outlook import lab_outlook
from orchestrator.planning.plan_text import best_settings
from orchestrator.planning.run_plan import RunPlan
from sharding.plan.partition import partition

CONFIG = str(RUN_CONFIGS / "open_8b.yaml")
DAY_S = 86_400


def planned(*changes: dict[str, object], fastest: bool = False) -> RunPlan:
    """Return the plan for the shipped lab and groups of homes, which differ from the shipped one by some settings."""
    machines = yaml.safe_load(OPEN_PARTICIPANTS.read_text())
    (home,) = machines["contributors"]
    machines["contributors"] = [home | one for one in changes or [{}]]
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "participants.yaml"
        path.write_text(yaml.safe_dump(machines))
        plan = make_plan(load(CONFIG), str(path), 0, given=given_keys(CONFIG, []), fastest=fastest)
    printed = best_settings(plan)
    load(CONFIG, printed.split())
    sys.stderr.write(f"{plan.best.tokens_per_s:,.0f} tokens/s with {len(plan.best.members)} machines: {printed}\n")
    return plan


@dataclass(frozen=True)
class PlanNumbers:
    """What a world in virtual time needs to run a plan. Bytes are those of tensors, without checks.

    The plan takes links to carry their Mbit/s over `shaping.OVERHEAD`.
    """

    replicas: tuple[int, ...]
    """The machines that compute each stage. The last stage has the lab's."""
    founder_cards: int
    holders: int
    """The holders of each open stage."""
    microbatches: int
    """The microbatches of a step."""
    microbatch_tokens: int
    max_in_flight: int
    interval: int
    forward_bytes: float
    """The activation of a microbatch at a boundary."""
    backward_bytes: float
    """Its gradient."""
    microbatch_s: tuple[float, ...]
    """For each stage, the time in which a card computes a microbatch, forward and backward."""
    update_s: float
    """The time for which every step pauses for its inner update, with its share of the outer one."""
    average_bytes: tuple[float, ...]
    """The size of each stage's average."""
    state_bytes: tuple[int, ...]
    """The size of the state that a newcomer to each stage fetches."""
    work_s: float
    """The time of a round's microbatches."""
    average_s: float
    """The time of a round's average."""
    tokens_per_s: float
    """The speed while nobody leaves."""
    tokens_per_s_with_churn: float

    @property
    def stages(self) -> int:
        """The number of stages."""
        return len(self.replicas)


def plan_numbers(plan: RunPlan | None = None) -> PlanNumbers:
    """Return the numbers of a plan that has a lab; by default of the shipped one, which takes seconds."""
    plan = plan or planned()
    best = plan.best
    layout = best.layout
    step = best.step
    return PlanNumbers(
        replicas=tuple(map(len, layout.groups)),
        founder_cards=lab_needs(plan).machines,
        holders=plan.chosen.layout.holders,
        microbatches=layout.num_microbatches,
        microbatch_tokens=best.tokens // layout.num_microbatches,
        max_in_flight=schedule_of(layout.applied_to(plan.chosen.train)).in_flight(layout.stages),
        interval=plan.chosen.averaging.interval,
        forward_bytes=step.boundaries[0].forward,
        backward_bytes=step.boundaries[0].backward,
        microbatch_s=tuple(step.replicas[group[0]].microbatch_s for group in step.stages),
        update_s=step.update_s,
        average_bytes=tuple(step.gradient_bytes),
        state_bytes=tuple(state_bytes(plan, stage) for stage in stages_of(layout.layers)),
        work_s=best.forecast.pipeline.seconds * step.round_steps,
        average_s=best.forecast.averaging_s * step.round_steps,
        tokens_per_s=best.tokens_per_s,
        tokens_per_s_with_churn=best.tokens_per_s * best.goodput,
    )


def _report_differences(plan: RunPlan) -> None:
    """Say what `open_8b.yaml` lacks to be its own plan."""
    shipped = load(CONFIG)
    differences = differing_settings(shipped, load(CONFIG, best_settings(plan).split()))
    stages = partition(shipped.model, shipped.layout.stages, shipped.layout.layers_per_stage)
    if sorted(len(stage.layers) for stage in stages) == sorted(plan.best.layout.layers):
        differences.pop("layout.layers_per_stage", None)
    if differences:
        lacking = " ".join(f"{key}={value}" for key, value in differences.items())
        sys.stderr.write(f"open_8b.yaml differs from its plan, which has {lacking}\n")


def _lab_figures() -> dict[str, float]:
    """Return the figures of the shipped plan's first lines."""
    began = time.process_time()
    plan = planned()
    outlook = lab_outlook(plan)
    plan_s = time.process_time() - began
    assert outlook is not None and outlook.alone is not None
    _report_differences(plan)
    alone = outlook.alone.days
    return {
        "plan_s": plan_s,
        "gain_from_strangers": alone / outlook.days.measured,
        "gain_from_strangers_published": alone / outlook.days.published,
        "gain_from_strangers_lasting_gap": alone / outlook.days.lasting_gap,
        "founder_cards": outlook.lab.machines,
        "days_lab_alone": alone,
        "predicted_goodput": plan.best.goodput,
    } | _speed(plan, "8b_300_homes")


def _speed(plan: RunPlan, name: str) -> dict[str, float]:
    """The speed is that without churn, and the days count it."""
    return {
        f"tokens_per_s_{name}": plan.best.tokens_per_s,
        f"days_to_loss_{name}": plan.seconds_to_loss(plan.best) / DAY_S,
    }


def figures() -> dict[str, float]:
    """Return what contributors gain a lab, the speeds of the plans that reach a loss soonest, and the fastest ones."""
    found = _lab_figures() | _speed(planned(fastest=True), "8b_300_homes_fastest")
    for uplink in (50, 200):
        for suffix in ("", "_fastest"):
            plan = planned({"up_mbps": uplink}, fastest=bool(suffix))
            found |= _speed(plan, f"8b_300_homes_{uplink}_mbps{suffix}")
    half = plan.participants[-1].flops / 2e12
    slow = {"name": "slow", "count": 30, "gpu": None, "tflops": half, "memory_gib": 24, "up_mbps": 5}
    for suffix in ("", "_fastest"):
        mixed, alone = (planned({"count": 250}, *more, fastest=bool(suffix)) for more in ([slow], []))
        found[f"mixed_homes_share{suffix}"] = mixed.best.tokens_per_s / alone.best.tokens_per_s
    return found
