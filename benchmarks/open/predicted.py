"""What the planner predicts for the open configs. Every plan is loaded as `train` would load it."""

from __future__ import annotations

import math
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import yaml

from orchestrator.config.loading import given_keys, load
from orchestrator.environment.installation.run_configs import MIXED_CROWD, OPEN_PARTICIPANTS, RUN_CONFIGS
from orchestrator.planning.closed_run import differing_settings
from orchestrator.planning.figures import DAY_S
from orchestrator.planning.lab_alone import lab_alone
from orchestrator.planning.lab_needs import lab_needs
from orchestrator.planning.outlook import Gain, days_to_loss, gain_over_lab, lab_outlook, paying_uplink
from orchestrator.planning.planner import make_plan
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.text.sentences import best_settings
from orchestrator.planning.worth.prices import MEASURED, Thinning
from orchestrator.planning.worth.reached_loss import priced

CONFIG = str(RUN_CONFIGS / "open_8b.yaml")
SHIPPED = str(RUN_CONFIGS / "open_3b.yaml")
PROJECTION_COST = 0.43
"""In two stages, `scripts/bench quality --open` finds a worth of 1 / (1 + this)."""
LARGE_LAB = {"up_mbps": 1000, "down_mbps": 1000, "round_trip_ms": 50, "machines": [{"count": 20, "gpu": "rtx-4090"}]}
THIN_HOMES = {"name": "home", "count": 280, "gpu": "rtx-4090", "up_mbps": 20, "down_mbps": 200, "round_trip_ms": 50}


def planned(*changes: dict[str, object], fastest: bool = False) -> RunPlan:
    """Return the plan of `open_8b.yaml` for `LARGE_LAB` and groups of homes, which differ from `THIN_HOMES` so."""
    homes = [THIN_HOMES | change for change in changes or [{}]]
    return _plan(CONFIG, {"lab": LARGE_LAB, "contributors": homes}, fastest)


def mixed_crowd(**changes: object) -> RunPlan:
    """Return the plan of `open_3b.yaml` for its participants, with these settings for every home."""
    machines = yaml.safe_load(MIXED_CROWD.read_text())
    machines["contributors"] = [home | changes for home in machines["contributors"]]
    return _plan(SHIPPED, machines)


def _plan(config: str, machines: object, fastest: bool = False) -> RunPlan:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "participants.yaml"
        path.write_text(yaml.safe_dump(machines))
        plan = make_plan(load(config), str(path), 0, given=given_keys(config, []), fastest=fastest)
    printed = best_settings(plan)
    load(config, printed.split())
    sys.stderr.write(f"{plan.best.tokens_per_s:,.0f} tokens/s with {len(plan.best.members)} machines: {printed}\n")
    return plan


def _report_differences(config: str, plan: RunPlan) -> None:
    """Say what a shipped config lacks to be its own plan."""
    if differences := differing_settings(load(config), load(config, best_settings(plan).split())):
        lacking = " ".join(f"{key}={value}" for key, value in differences.items())
        sys.stderr.write(f"{Path(config).name} differs from its plan, which has {lacking}\n")


def _gain(plan: RunPlan) -> Gain:
    alone = lab_alone(plan)
    assert alone is not None
    return gain_over_lab(plan, alone)


def _with_projections() -> RunPlan:
    """Return the plan for learned projections to a third of the channels, at the better of the study's two costs."""
    settings = ["codec.ratio=18"]
    prices = replace(MEASURED, thinning=Thinning(0.0, PROJECTION_COST / math.log2(3)))
    config = replace(priced(load(SHIPPED, settings)), prices=prices)
    return make_plan(config, str(MIXED_CROWD), 0, settings, given_keys(SHIPPED, settings))


def _mixed_figures() -> dict[str, float]:
    """Return the figures of the shipped plan's first lines."""
    began = time.process_time()
    plan = mixed_crowd()
    outlook = lab_outlook(plan)
    assert outlook is not None and outlook.alone is not None and outlook.contributor is not None
    plan_s = time.process_time() - began
    gain = gain_over_lab(plan, outlook.alone)
    _report_differences(SHIPPED, plan)
    return {
        "plan_s": plan_s,
        "gain_mixed_crowd": gain.figure,
        "gain_mixed_crowd_low": gain.low,
        "gain_mixed_crowd_high": gain.high,
        "speed_factor_mixed_crowd": gain.speed_factor,
        "token_factor_mixed_crowd": gain.token_factor,
        "gain_mixed_crowd_300_gb": _gain(mixed_crowd(gb_per_day=300)).figure,
        "gain_mixed_crowd_projected": _gain(_with_projections()).figure,
        "days_mixed_crowd": outlook.days.measured,
        "days_lab_alone_mixed_crowd": outlook.alone.days,
        "tokens_per_s_mixed_crowd": plan.best.tokens_per_s,
        "tokens_per_s_lab_alone": outlook.alone.tokens_per_s,
        "homes_mixed_crowd": outlook.contributor.machines,
        "gb_per_day_mixed_crowd": outlook.contributor.gb_up_per_day,
    }


def _larger_model_figures() -> dict[str, float]:
    """Return those of `open_8b.yaml`, for the same lab and crowd."""
    plan = _plan(CONFIG, yaml.safe_load(OPEN_PARTICIPANTS.read_text()))
    gain = _gain(plan)
    _report_differences(CONFIG, plan)
    return {
        "gain_8b_mixed_crowd": gain.figure,
        "gain_8b_mixed_crowd_low": gain.low,
        "gain_8b_mixed_crowd_high": gain.high,
        "days_8b_mixed_crowd": plan.seconds_with_churn / DAY_S,
        "tokens_per_s_8b_mixed_crowd": plan.best.tokens_per_s,
    }


def _thin_uplink_figures() -> dict[str, float]:
    """Return those of `open_8b.yaml` with 280 homes at 20 Mbit/s. The speed is that without churn."""
    plan = planned()
    alone = lab_alone(plan)
    assert alone is not None
    gain = gain_over_lab(plan, alone)
    days = days_to_loss(plan)
    return {
        "gain_from_strangers": gain.figure,
        "gain_from_strangers_published": gain.high,
        "gain_from_strangers_lasting_gap": alone.days / days.lasting_gap,
        "paying_up_mbps": paying_uplink(plan, alone) or math.nan,
        "founder_cards": lab_needs(plan).machines,
        "days_lab_alone": alone.days,
        "predicted_goodput": plan.best.goodput,
        "tokens_per_s_8b_300_homes": plan.best.tokens_per_s,
        "days_to_loss_8b_300_homes": days.measured,
    }


def figures() -> dict[str, float]:
    """Return what contributors gain a lab."""
    return _mixed_figures() | _larger_model_figures() | _thin_uplink_figures()
