"""The rounds of an open run: its lab, its holders and its churn."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest

from orchestrator.config.loading import load
from orchestrator.planning.layouts.forecasts import RunLayout
from orchestrator.planning.layouts.lab_placement import LabPlacements
from orchestrator.planning.layouts.open_forecasts import OpenForecasts
from orchestrator.planning.layouts.search import find_layouts
from orchestrator.planning.limits import LimitKind, speed_limit
from orchestrator.planning.machines.participant import Lab, PlannedParticipant
from orchestrator.planning.steps import churn
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.open_average import MOST_WITHOUT_GRID, average_traffic
from orchestrator.planning.steps.queueing import microbatch_interval_s

OPEN = [
    *("model.preset=350m", "model.vocab_size=32000", "local.dtype=auto", "local.activation_checkpointing=true"),
    *("layout.reserved_stages=[-1]", "layout.holders=2", "layout.replicas=1", "mesh.profile=wan", "codec.ratio=16"),
    *("averaging.flowing=true", "averaging.interval=16", "averaging.bits=4", "optimizer.name=muon"),
    *("train.num_microbatches=256", "train.microbatch_size=1", "train.seq_len=1024", "train.steps=20000"),
    *("train.validate_every=0", "consensus.check_share=0", "checkpoint.interval=1000000000"),
]
HOME = PlannedParticipant("home", 100e12, 24 * 2**30, HomeConnection.of_mbps(20, 200, 25), on_gpu=True)
LAYOUT = RunLayout((8, 8, 8), (tuple(range(3, 11)), tuple(range(11, 19)), (0, 1, 2)), 1, 256)


def machines(cards=3, homes=16, up_mbps=1000, home=HOME, down_mbps=1000):
    lab = Lab(HomeConnection.of_mbps(up_mbps, down_mbps, 25), HomeConnection.of_mbps(10_000, 10_000, 0.1))
    return [replace(HOME, name="lab", lab=lab)] * cards + [home] * homes


def forecast(*settings, layout=LAYOUT, **changes):
    return OpenForecasts(load(None, [*OPEN, *settings]), machines(**changes)).forecast(layout)


def test_a_flowing_round_keeps_the_slowest_uplinks_busy_and_another_drains_in_each_step():
    flowing = forecast("train.max_in_flight=12")
    exact = forecast("train.max_in_flight=12", "averaging.flowing=false")
    boundary = flowing.step.boundaries[0]
    busy_s = 256 / 8 * (boundary.forward + boundary.backward) / HOME.connection.up
    assert busy_s < flowing.forecast.pipeline.seconds < 1.1 * busy_s < exact.forecast.pipeline.seconds


def test_a_microbatch_waits_as_in_a_queue_with_fixed_times():
    def interval_s(in_flight):
        return microbatch_interval_s(np.ones((1, 1000)), np.array([1000.0]), np.array([in_flight]))[0]

    assert interval_s(1) == pytest.approx(1000, rel=1e-3), "alone, it never waits"
    assert interval_s(1_000_000) == pytest.approx(1, rel=1e-3), "a full pipeline has the pace of its slowest link"
    assert interval_s(750) == pytest.approx(2, rel=1e-3), "an M/D/1 queue that is busy half the time holds 0.75"


def test_checks_take_uplink():
    checked = forecast("consensus.check_share=0.02").forecast.pipeline.sent
    assert checked == pytest.approx([1.04 * nbytes for nbytes in forecast().forecast.pipeline.sent])


def test_the_lab_s_machines_share_its_uplink_for_gradients_and_average_on_their_own_network():
    fast = forecast()
    slow = forecast(up_mbps=10)
    assert slow.lab_traffic.sent == pytest.approx(256 * slow.step.boundaries[-1].backward)
    assert slow.forecast.pipeline.seconds > slow.lab_traffic.sent / slow.lab_traffic.connection.up
    assert (speed_limit(slow).kind, speed_limit(slow).uplink) == (LimitKind.LAB_LINK, True)
    assert speed_limit(fast).kind is not LimitKind.LAB_LINK
    assert slow.forecast.averaging_by_stage[-1] == fast.forecast.averaging_by_stage[-1]


def test_what_two_of_the_lab_s_machines_send_each_other_does_not_leave_it():
    inside = forecast(layout=replace(LAYOUT, groups=(tuple(range(3, 11)), (0,), (1, 2))))
    assert inside.lab_traffic.sent == pytest.approx(256 * inside.step.boundaries[0].backward)


def test_holders_shorten_the_average_by_what_the_lab_s_link_carries():
    slow, fast = (forecast(up_mbps=up_mbps) for up_mbps in (10, 200))
    assert fast.forecast.averaging_s < 0.8 * slow.forecast.averaging_s
    assert 0 < fast.lab_traffic.averaged <= fast.lab_traffic.connection.up * fast.forecast.averaging_s


@pytest.mark.parametrize(("holders", "holder_rate", "vectors"), [(0, 0.0, 1.5), (2, 0.0, 2.0), (2, 1e6, 1.0)])
def test_a_replica_sends_its_part_and_the_sums_that_it_owns(holders, holder_rate, vectors):
    traffic = average_traffic((1.0,) * 4, holders, holder_rate, is_large=False)
    assert (traffic.replicas, traffic.seconds_per_byte) == ((vectors,) * 4, vectors)


def test_each_sum_enters_the_lab_once_and_its_downlink_carries_those_of_all_stages():
    fibre = replace(HOME, connection=HomeConnection.of_mbps(1000, 1000, 25))
    two, four = (forecast(f"layout.holders={holders}", home=fibre, down_mbps=20) for holders in (2, 4))
    lab = two.lab_traffic
    vectors = sum(two.step.gradient_bytes[:2]) / 16
    assert lab == four.lab_traffic and lab.averaged == 0
    assert vectors < lab.averaged_in < 1.8 * vectors, "the terms of checked sums come on top"
    assert two.forecast.averaging_s == pytest.approx(lab.averaged_in / lab.connection.down, rel=0.06)
    assert (speed_limit(two).kind, speed_limit(two).uplink) == (LimitKind.LAB_LINK, False)


def test_a_home_s_thin_downlink_lengthens_the_average():
    thin = replace(HOME, connection=HomeConnection.of_mbps(200, 5, 25))
    planned = forecast(home=thin)
    assert 16 * planned.forecast.averaging_s > max(planned.step.gradient_bytes[:2]) / thin.connection.down


@pytest.mark.parametrize(
    ("door", "seated"),
    [
        ([], 18),
        (["public.min_up_mbps=100"], 6),
        (["public.min_tflops=100"], 12),
        (["public.min_up_mbps=10", "public.min_tflops=100"], 6),
    ],
)
def test_the_config_gets_the_homes_that_its_door_seats(door, seated):
    fibre = replace(HOME, connection=HomeConnection.of_mbps(200, 200, 25))
    weak = replace(HOME, flops=20e12)
    thin_downlink = replace(HOME, connection=HomeConnection.of_mbps(200, 5, 25))
    everybody = machines(homes=0) + [fibre, weak, thin_downlink] * 6
    config = load(None, [*OPEN, "layout.stages=3", "public.max_contributors=20", *door])
    layout = LabPlacements(config, OpenForecasts(config, everybody)).configured()
    assert sum(map(len, layout.groups)) == 3 + seated


def test_on_a_grid_holders_add_nothing():
    below, above = (
        average_traffic((1.0,) * count, 2, 4.0, is_large=True) for count in (MOST_WITHOUT_GRID, MOST_WITHOUT_GRID + 1)
    )
    assert below.holder > 0 == above.holder
    assert below.seconds_per_byte < 2 < above.seconds_per_byte < 2.2


def test_churn_costs_more_in_longer_rounds_and_with_shorter_stays():
    usual = forecast()
    assert usual.goodput == churn.goodput(16 * usual.forecast.seconds, churn.loss_rate(4 * 3600))
    assert usual.cost_s() == pytest.approx(usual.forecast.seconds * usual.token_factor / usual.goodput)
    assert forecast("averaging.interval=64").goodput < usual.goodput < forecast("averaging.interval=4").goodput
    brief, lasting = (forecast(home=replace(HOME, stay_s=stay_s)) for stay_s in (3600, math.inf))
    assert brief.goodput < usual.goodput < lasting.goodput < 1
    assert brief.tokens_per_s == usual.tokens_per_s


def test_an_estimate_is_the_forecast_with_churn():
    forecasts = OpenForecasts(load(None, OPEN), machines())
    (estimate,) = forecasts.estimate(LAYOUT.layers, LAYOUT.groups, [256])
    assert estimate == pytest.approx(forecasts.forecast(LAYOUT).cost_s(fastest=True))


def lab_cards(*settings, **changes):
    """Return the number of the lab's machines in each stage of the best layout, and that of all machines."""
    everybody = machines(**changes)
    groups = find_layouts(load(None, [*OPEN, *settings]), everybody, fastest=True)[0].layout.groups
    return [sum(everybody[number].lab is not None for number in group) for group in groups], list(map(len, groups))


@pytest.mark.parametrize("cards", [3, 7])
def test_only_the_lab_gets_a_reserved_stage_and_it_starts_equally_many_in_each_stage(cards):
    own, everybody = lab_cards(cards=cards, homes=60)
    assert own[-1] == everybody[-1] and sum(own) <= cards and sum(own) % len(own) == 0


def test_the_lab_s_cards_compute_open_stages_where_contributors_or_holders_are_lacking():
    assert sum(lab_cards(cards=12, homes=1)[0][:-1]) > 0
    assert all(lab_cards("layout.holders=0", cards=6, homes=30)[0])


def test_a_home_without_the_main_memory_for_a_stage_gets_none():
    own, everybody = lab_cards(cards=4, homes=20, home=replace(HOME, machine_memory=2**28))
    assert own == everybody


def test_checkpoints_take_the_labs_uplink():
    saving = forecast("checkpoint.url=memory://store", "checkpoint.interval=100")
    assert 8 < 100 * (saving.lab_traffic.sent - forecast().lab_traffic.sent) / 350e6 < 12
