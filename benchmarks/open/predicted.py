"""What the planner predicts for `open_8b.yaml`. Every plan is loaded as `train` would load it."""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

import yaml

from orchestrator.config.loading import given_keys, load
from orchestrator.installation.run_configs import OPEN_PARTICIPANTS, RUN_CONFIGS
from orchestrator.planning.command import make_plan
from orchestrator.planning.plan_text import settings
from orchestrator.planning.run_plan import RunPlan

CONFIG = str(RUN_CONFIGS / "open_8b.yaml")
DAY_S = 86_400


def planned(*changes: dict[str, object], fastest: bool = False) -> RunPlan:
    """Return the plan for groups of homes, each of which differs from the shipped one by some settings."""
    (home,) = yaml.safe_load(OPEN_PARTICIPANTS.read_text())
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "participants.yaml"
        path.write_text(yaml.safe_dump([home | one for one in changes or [{}]]))
        plan = make_plan(load(CONFIG), str(path), 0, given=given_keys(CONFIG, []), fastest=fastest)
    printed = settings(plan.best, plan.traffic_settings)
    load(CONFIG, printed.split())
    sys.stderr.write(f"{plan.best.tokens_per_s:,.0f} tokens/s with {len(plan.best.members)} homes: {printed}\n")
    return plan


def figures() -> dict[str, float]:
    """Return the speeds of the plans that reach a loss soonest, and of the fastest ones."""
    found: dict[str, float] = {}
    for uplink in (20, 50, 200):
        name = "8b_300_homes" + f"_{uplink}_mbps" * (uplink != 20)
        for suffix in ("", "_fastest"):
            began = time.process_time()
            plan = planned({"up_mbps": uplink}, fastest=bool(suffix))
            found.setdefault("plan_s", time.process_time() - began)
            found[f"tokens_per_s_{name}{suffix}"] = plan.best.tokens_per_s
            found[f"days_to_loss_{name}{suffix}"] = plan.seconds_to_loss(plan.best) / DAY_S
    half = plan.participants[0].flops / 2e12
    slow = {"name": "slow", "count": 30, "gpu": None, "tflops": half, "memory_gib": 24, "up_mbps": 5}
    for suffix in ("", "_fastest"):
        mixed, alone = (planned({"count": 270}, *more, fastest=bool(suffix)) for more in ([slow], []))
        found[f"mixed_homes_share{suffix}"] = mixed.best.tokens_per_s / alone.best.tokens_per_s
    return found
