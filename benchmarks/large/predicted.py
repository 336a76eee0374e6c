"""What `tessera plan` predicts for large models on RTX 4090s at home, and what the protocols do in virtual time."""

from __future__ import annotations

import argparse
import contextlib
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from actors.shards.stage_weights import Prepared, StageWeights
from benchmarks.large.shapes import shape_of, write_config
from benchmarks.testbed.virtual_steps import STEPS, virtual_steps
from benchmarks.wan.sized_engine import SizedEngine
from orchestrator.config.loading import given_keys, load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.planning.layouts.forecasts import LayoutForecasts
from orchestrator.planning.planner import make_plan
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.text.sentences import settings
from orchestrator.testing import shards as simulated_shards
from orchestrator.testing.network import Quality
from sharding.config import AveragingConfig
from sharding.plan.codec_steps import CodecSteps
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld

CLUB = str(RUN_CONFIGS / "club.yaml")
LARGE_STEP = ("train.num_microbatches=64", "train.microbatch_size=1")
"""131,072 tokens. The step of `club.yaml` is made for a few facts, and its eight rows cannot fill a pipeline."""
SHORT_ROWS = ("train.seq_len=512", "train.num_microbatches=256", "train.microbatch_size=1")
"""The same tokens."""
PLAIN = ("train.objective=next-token", "train.steps=40", "train.validation_microbatches=1")
"""A lesson would need microbatches of two rows."""
HOME = "up_mbps: 20, down_mbps: 200, round_trip_ms: 50"
MOST_HOMES = 16


def planned(folder: Path, shape: str, homes: int, *more: str, link: str = HOME) -> RunPlan:
    """Return the plan of `club.yaml` for a model's shape. Raises ConfigError if it does not fit."""
    model = write_config(folder / shape, shape_of(shape))
    arguments = [f"model.pretrained={model}", "data.tokenizer=bytes", "train.seq_len=2048", *PLAIN, *more]
    (listed := folder / "homes.yaml").write_text(f"- {{count: {homes}, gpu: rtx-4090, {link}}}")
    plan = make_plan(load(CLUB, arguments), str(listed), 0, arguments, given_keys(CLUB, arguments))
    sys.stderr.write(f"predicted for {shape} on {homes}: {settings(plan.best, plan.traffic_settings)}\n")
    return plan


def _fewest(folder: Path, shape: str) -> RunPlan:
    for homes in range(2, MOST_HOMES):
        with contextlib.suppress(ConfigError):
            return planned(folder, shape, homes, *LARGE_STEP)
    return planned(folder, shape, MOST_HOMES, *LARGE_STEP)


async def _no_weights(weights: StageWeights) -> Prepared:
    return Prepared(weights._spec)


def virtual_error(plan: RunPlan, *, is_uneven: bool = False) -> float:
    """Let whole participants send messages of the true sizes, with devices that take the planned time.

    The adapter is tiny, so this checks the pipeline, and not what the plan adds for the average of a real adapter.
    With `is_uneven`, each pass takes up to 30 % more or less than planned, as in the other worlds.
    """
    layout = plan.best.layout
    config = plan.chosen
    replicas = plan.best.step.replicas
    spec = base_spec(layout.stages, layout.replicas)
    home = plan.participants[0].connection
    train = replace(layout.applied_to(config.train), steps=STEPS, validate_every=0, local_snapshot_interval=0)
    model = replace(config.model, lora_rank=1, lora_targets=["q_proj"])
    small = replace(config, model=model, averaging=AveragingConfig())
    step = LayoutForecasts(small, plan.participants).step(layout)
    planned_s = replace(step, replicas=replicas).forecast().seconds
    cut = replace(spec.layout, layers_per_stage=list(layout.layers))
    spec = replace(spec, model=model, train=train, layout=cut, codec=config.codec, mesh=config.mesh)
    quality = Quality(home.delay_s, 0.0, up_bytes_per_s=home.up)
    with (
        patch.object(simulated_shards, "UNEVEN", simulated_shards.UNEVEN if is_uneven else (1.0, 1.0)),
        patch.object(StageWeights, "frozen", _no_weights),
        patch.object(CodecSteps, "checks", lambda steps, step: False),  # only the first step would
        RuntimeWorld(0, [len(group) for group in layout.groups], spec, quality, 1.0, engine=SizedEngine) as world,
    ):
        world.speeds = {
            f"s{stage}r{number}": 1 / replicas[replica].microbatch_s
            for stage, group in enumerate(step.stages)
            for number, replica in enumerate(group)
        }
        return abs(planned_s / virtual_steps(world, 2 * STEPS * planned_s).seconds - 1)


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the figures. All are predictions, apart from their difference to the runs in virtual time."""
    large = _fewest(folder, "llama-3.3-70b")
    medium = _fewest(folder, "qwen3-32b")
    three = planned(folder, "llama-3.3-70b", 3, *LARGE_STEP)
    limited, unlimited, short, short_unlimited = (
        planned(folder, "llama-3.3-70b", MOST_HOMES, *step, link=link)
        for step in (LARGE_STEP, SHORT_ROWS)
        for link in (HOME, "up_mbps: 0")
    )
    return {
        "homes_for_70b": len(large.participants),
        "tokens_per_s_70b": three.best.tokens_per_s,
        "tokens_per_s_70b_fewest_homes": large.best.tokens_per_s,
        "chat_tokens_per_s_70b": three.chat_tokens_per_s,
        "tokens_per_s_70b_small_step": planned(folder, "llama-3.3-70b", 3).best.tokens_per_s,
        "homes_for_32b": len(medium.participants),
        "tokens_per_s_32b": medium.best.tokens_per_s,
        "tokens_per_s_70b_16_homes": limited.best.tokens_per_s,
        "efficiency_70b_16_homes": limited.best.tokens_per_s / unlimited.best.tokens_per_s,
        "tokens_per_s_70b_16_homes_short_rows": short.best.tokens_per_s,
        "efficiency_70b_16_homes_short_rows": short.best.tokens_per_s / short_unlimited.best.tokens_per_s,
        "plan_virtual_error": max(map(virtual_error, (three, medium))),
        "plan_virtual_error_uneven": virtual_error(three, is_uneven=True),
    }
