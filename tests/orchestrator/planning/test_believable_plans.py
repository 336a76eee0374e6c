"""For drawn machines and configs, `train` accepts what a plan prints, and a further machine does not make it worse."""

from __future__ import annotations

import random

import pytest

from benchmarks.open.predicted import planned
from orchestrator.config.checks import run_shape
from orchestrator.config.loading import load
from orchestrator.planning.layouts.candidates import families
from orchestrator.planning.layouts.forecasts import LayoutForecasts
from orchestrator.planning.layouts.ranking import Ranking
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.machines.participants_file import read_participants
from orchestrator.planning.run_plan import plan_run
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.text.sentences import notes, settings
from orchestrator.planning.traffic_settings import MANY_MACHINES, MANY_REPLICAS_SETTINGS, many_replicas_settings
from tests.effort import by_effort
from tests.orchestrator.planning.printed import load_all_settings

HOMES = ["model.preset=1b", "mesh.profile=wan", "local.dtype=auto", "train.steps=20000", "train.seq_len=1024"]
STEP = ["train.num_microbatches=64", "train.microbatch_size=1"]


def card(up_mbps=20, tflops=100, gib=24):
    return PlannedParticipant("card", tflops * 1e12, gib * 2**30, HomeConnection.of_mbps(up_mbps, 200, 25), on_gpu=True)


def plan(arguments, machines, **options):
    return plan_run(
        load(None, arguments), machines, 0, float, given={one.split("=")[0] for one in arguments}, **options
    )


def drawn(seed):
    rng = random.Random(seed)
    kinds = [card(rng.choice([5, 20, 50, 500]), rng.choice([20, 60, 150]), rng.choice([12, 24])) for _ in range(3)]
    count = (1000, 5, 12, 40, 300, 8, 90)[seed % 7]
    arguments = [f"model.preset={rng.choice(['small-6m', '1b'])}", "local.activation_checkpointing=true"]
    arguments += [
        f"train.num_microbatches={rng.choice([24, 256, 3000])}",
        "train.microbatch_size=2",
        "train.seq_len=512",
    ]
    arguments += [f"mesh.profile={rng.choice(['lan', 'wan'])}", f"train.steps={rng.choice([200, 50_000])}"]
    rare = ["consensus.liars=1", "local.data_parallel=2", "layout.spares=1", "train.validation_microbatches=2000"]
    arguments += [one for one in rare if rng.random() < 0.3]
    return arguments, rng.choices(kinds, k=count - 1), rng.choice([*kinds, card(2, 10)])


@pytest.mark.slow
@pytest.mark.parametrize("seed", by_effort(quick=(1, 50), usual=(1, 50), long=range(70)))
def test_the_printed_settings_start_and_one_more_machine_never_makes_the_plan_worse(seed):
    arguments, machines, another = drawn(seed)
    fewer, more = plan(arguments, machines), plan(arguments, [*machines, another])
    for one in (fewer, more):
        config = load(None, [*arguments, *settings(one.best, one.traffic_settings).split()])
        assert run_shape(config).can_begin(len(one.best.members))
        assert len(load_all_settings(one, arguments)) > 1
    assert more.best.cost_s() <= (1 + 1e-9) * fewer.best.cost_s()


@pytest.mark.slow
def test_further_machines_displace_no_plan_by_one_with_a_better_estimate_or_another_optimizer():
    arguments = [*HOMES, "train.num_microbatches=128", "train.microbatch_size=4"]
    costs = [plan(arguments, [card()] * count).best.cost_s() for count in (7, 8, MANY_MACHINES)]
    assert costs == sorted(costs, reverse=True)


@pytest.mark.slow
def test_twice_the_homes_cost_the_shipped_plan_no_more_than_the_scatter_of_a_simulation():
    fewer, more = (planned({"count": count}).best for count in (300, 600))
    assert more.cost_s() <= 1.01 * fewer.cost_s()


@pytest.mark.parametrize("slow", [0, 20])
@pytest.mark.slow
def test_the_ranking_begins_with_the_best_of_all_numbers_of_replicas(slow):
    settings = ["train.num_microbatches=512", "train.max_in_flight=16", "averaging.interval=16", "averaging.bits=4"]
    config = load(None, [*HOMES, *settings, "train.microbatch_size=1", "optimizer.name=muon"])
    forecasts = LayoutForecasts(config, [card(2, 150)] * slow + [card(200)] * 120)
    searched = [one for one in families(config, forecasts) if one.stages in (3, 4)]
    halving, every, coarse = (Ranking(config, forecasts, is_thorough=choice) for choice in (True, False, False))
    for ranking in (halving, every, coarse):
        ranking.add_families(searched)
    every.add(one for family in searched for most in range(1, family.most + 1) for one in family.with_at_most(most))
    assert next(iter(halving)).estimate == next(iter(every)).estimate < next(iter(coarse)).estimate


@pytest.mark.slow
def test_slow_homes_are_left_out_where_they_would_hold_up_the_average():
    arguments = [*HOMES, "train.num_microbatches=256", "train.microbatch_size=1"]
    alone, mixed = (plan(arguments, [card()] * 27 + [card(2, 50)] * slow, fastest=True) for slow in (0, 3))
    assert mixed.best.tokens_per_s >= alone.best.tokens_per_s


@pytest.mark.slow
def test_many_machines_get_the_studied_settings_and_the_plan_that_reaches_a_loss_soonest():
    arguments = [*HOMES, "train.num_microbatches=512", "train.microbatch_size=4"]
    soonest, fastest = (plan(arguments, [card()] * 120, fastest=choice) for choice in (False, True))
    assert soonest.seconds_to_loss(soonest.best) < fastest.seconds_to_loss(fastest.best)
    assert soonest.best.tokens_per_s < fastest.best.tokens_per_s
    assert soonest.traffic_settings["optimizer.name"] == MANY_REPLICAS_SETTINGS["optimizer.name"]
    assert soonest.chosen.averaging.interval < fastest.chosen.averaging.interval
    assert (
        fastest.chosen.averaging.outer_momentum == 0.4 and many_replicas_settings(16)["averaging.outer_momentum"] == 0.7
    )
    assert "extrapolated to" in notes(fastest)[0]
    assert any("stop helping" in one for one in notes(soonest))
    assert (
        "optimizer.muon_momentum" not in plan([*HOMES, *STEP, "optimizer.name=adamw"], [card()] * 24).traffic_settings
    )


def test_a_card_that_is_given_by_its_speed_is_a_card(tmp_path):
    path = tmp_path / "people.yaml"
    entries = ["name: a, tflops: 66, memory_gib: 24", "name: b, tflops: 0.3", "name: c, tflops: 3, device: cpu"]
    path.write_text("".join(f"- {{{one}}}\n" for one in [*entries, "name: d, tflops: 1, device: gpu"]))
    assert [one.on_gpu for one in read_participants(str(path), float)] == [True, False, False, True]
