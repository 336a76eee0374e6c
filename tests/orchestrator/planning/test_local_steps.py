"""What the planner makes of local steps and rounded averages."""

from __future__ import annotations

import pytest

from orchestrator.config.loading import load
from orchestrator.planning.layouts.forecasts import LayoutForecasts, RunLayout
from orchestrator.planning.planner import make_plan
from orchestrator.planning.run_plan import plan_run
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.planned_step import allreduce_s
from orchestrator.planning.text.plan_json import plan_json
from tests.orchestrator.planning.test_costs import config
from tests.orchestrator.planning.test_run_plan import alike

HOMES = "cluster_configs/runs/mixed_homes.yaml"
PAIRS = RunLayout((1, 1), ((0, 1), (2, 3)), 2, 6)


def test_a_step_has_its_share_of_a_rounded_average():
    def averaging_s(*settings):
        return LayoutForecasts(config(*settings), alike(4, up=1e3)).forecast(PAIRS).forecast.averaging_s

    assert averaging_s("averaging.interval=8", "train.validate_every=0") == pytest.approx(averaging_s() / 8)
    assert averaging_s("averaging.interval=8", "train.validate_every=20", "checkpoint.interval=1000") == pytest.approx(
        averaging_s() * 3 / 20, rel=0.01
    )
    wide = "model.hidden_size=128"
    assert averaging_s(wide, "averaging.bits=4") == pytest.approx(averaging_s(wide) * 4.25 / 32, rel=0.02)


def test_a_home_with_a_slow_uplink_sends_little_more_than_its_own_values():
    fast, slow = HomeConnection(up=1000.0), HomeConnection(up=100.0)
    assert allreduce_s([fast, fast, fast, slow], 1000) == pytest.approx(10.0), "equal parts would take 15 s"


def test_the_whole_run_has_the_short_rounds_of_its_start():
    growing = "averaging.interval=4", "averaging.growth=0.5"
    run = config("layout.replicas=2", *growing, "train.steps=8", "train.validate_every=0")
    plan = plan_run(run, alike(4, up=1e3), 0, lambda count: 0.0)
    step = plan.configured.forecast
    assert plan.seconds(plan.configured) == pytest.approx(8 * step.seconds + 3 * 4 * step.averaging_s), "5 rounds"


def test_fast_links_get_exact_averages_and_what_the_command_line_gives_stays():
    run = config("averaging.interval=16", "averaging.bits=4")
    assert plan_run(run, alike(4), 0, lambda count: 0.0).traffic_settings == {
        "averaging.interval": "1",
        "averaging.bits": "32",
    }
    assert not plan_run(run, alike(4), 0, lambda count: 0.0, {"averaging.interval", "averaging.bits"}).traffic_settings


@pytest.mark.slow
def test_the_fastest_plan_uses_all_of_sixteen_homes_and_is_four_times_as_fast_as_three(tmp_path):
    def plan(count):
        path = tmp_path / "homes.yaml"
        path.write_text(f"- {{count: {count}, gpu: rtx-4090, up_mbps: 20, down_mbps: 100, round_trip_ms: 40}}")
        return plan_json(make_plan(load(HOMES), str(path), 0, fastest=True))

    three, sixteen = plan(3), plan(16)
    assert len(sixteen["participants"]) == 16
    assert sixteen["best"]["codec_ratio"] == three["best"]["codec_ratio"]
    assert sixteen["best"]["tokens_per_s"] >= 4 * three["best"]["tokens_per_s"]
    assert load(HOMES, sixteen["settings"].split()).averaging.interval == sixteen["best"]["averaging_interval"]
    assert "Local steps cost loss" in sixteen["notes"][0]
    assert "the run pauses" in three["notes"][-1]
