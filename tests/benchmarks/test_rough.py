"""A small form of `scripts/bench open --only rough`: rules that show only when bytes take their time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.open import rough
from benchmarks.open.open_run import OpenRun
from benchmarks.open.world import MBIT, OpenRunWorld
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from tests.actors.steps.worlds.small_runs import home, small_run

pytestmark = pytest.mark.slow
HOME_UP = 20 * MBIT
PART = 348e6


@pytest.fixture
def world():
    sizes = {"boundary": 10.75e6, "part": PART, "state": 5.2e9, "chunks": 120, "state_chunks": 650}
    settings = {"num_microbatches": 20, "max_in_flight": 12, "interval": 16, "check_share": 0.02}
    world = OpenRunWorld(small_run((3.125,) * 3, watches_joiners=False, **sizes, **settings), founders=[0, 0, 5])
    world.until(lambda: all(node.core.started for node in world.up()))
    for _ in range(10):
        world.seat(home(20, 200))
    world.next_round()
    return world


def test_a_thin_uplink_is_cut_from_the_average_and_gets_work_only_once_it_has_recovered(world):
    thin = world.contributors_of(1)[0]
    world.until(lambda: world.is_averaging)
    world.run(120.0)
    world.site(thin.name).up.rate = 2 * MBIT
    records = [world.next_round() for _ in range(3)]
    assert [chunks.stage for chunks in records[0].local_steps.trace.averages if chunks.first_chunk] == [1]
    assert [sum(map(bool, record.work.values())) for record in records] == [14, 14, 14]
    world.site(thin.name).up.rate = HOME_UP
    world.next_round()
    assert world.next_round().work[thin.name]


def test_a_new_leader_does_not_take_the_work_that_it_inherits_for_the_pace(world):
    world.run(world.next_round().work_seconds / 2)
    rough.worst_speed(world, "leader_reboot")
    record = world.rounds[-1][1].record
    assert world.notes["leader"]
    assert record.dropped_tokens < record.tokens / 10


def test_a_newcomer_works_in_the_round_in_which_it_comes(world):
    world.seat(home(20, 200))
    assert world.next_round().work[world.contributors[-1].name]


def test_holders_shorten_the_average_and_a_lab_link_that_fails_them_costs_no_home_its_work(world):
    world.next_round()
    record = world.next_round()
    sending_once_s = PART / HOME_UP
    assert record.seconds - record.work_seconds < 1.6 * sending_once_s  # without the holders, a home sends it twice
    world.until(lambda: world.is_averaging)
    world.site("lab").up.rate = 10 * MBIT
    assert sum(map(bool, world.next_round(4 * 3600).work.values())) == 15
    assert not [text for _, _, kind, text in world.said if kind == "left-out"]


def test_a_round_takes_both_directions_and_has_the_codecs_sums_only_when_it_collects_them():
    def profiles(downlinks):
        run = small_run(part=1e6, sums=5_000_000)
        config = replace(run.config, averaging=replace(run.setup.averaging, bits=4))
        world = OpenRunWorld(replace(run, config=config), downlinks=downlinks, founders=[0, 2])
        world.collect_sums_in(8)
        world.seat(home(1000, 20))
        world.seat(home(1000, 20))
        for _ in range(4):
            world.next_round()
        return world.profiles[1:]

    before, with_sums, after = (profile.links["c0"][1] for profile in profiles(downlinks=True))
    assert sum(with_sums.nbytes.values()) > 10e6 + max(sum(use.nbytes.values()) for use in (before, after))
    assert with_sums.busy > 0.1 and profiles(downlinks=False)[1].links["c0"][1].busy == 0


def test_a_few_virtual_homes_keep_to_the_plan_and_newcomers_catch_up_while_rounds_go_on(tmp_path):
    participants = tmp_path / "participants.yml"
    participants.write_text(
        "lab: {up_mbps: 1000, down_mbps: 1000, machines: [{name: lab, count: 2, gpu: rtx-4090}]}\n"
        "contributors: [{name: home, count: 3, gpu: rtx-3060, up_mbps: 250, down_mbps: 500}]\n"
    )
    settings = ["layout.stages=2", "model.num_layers=16", "layout.layers_per_stage=[6,10]", "averaging.interval=8"]
    settings += ["train.num_microbatches=24", "train.max_in_flight=4", "layout.max_model_share=1"]
    run = OpenRun.load(str(RUN_CONFIGS / "open_3b.yaml"), str(participants), settings)
    world = OpenRunWorld.as_planned(run)
    world.next_round()
    calm = world.speed()
    assert run.plan().best.tokens_per_s == pytest.approx(calm, rel=0.15)
    world.fault("leave", world.contributors[0])
    world.door.come(run.homes[:1])
    world.until(lambda: len(world.worked_at) == 6, 20 * 60)
    assert world.speed(len(world.rounds) - 2) > 0.5 * calm
