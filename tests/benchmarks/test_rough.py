"""A small form of `scripts/bench open --only rough`: rules that show only when bytes take their time."""

from __future__ import annotations

import pytest

from benchmarks.open import rough, rough_homes
from benchmarks.open.rough_homes import HOME_UP, MBIT, RoughHomes, Sizes, scaled_chunks

pytestmark = pytest.mark.slow
SIZES = Sizes(
    homes=10,
    founder_cards=5,
    microbatches=20,
    max_in_flight=12,
    interval=16,
    forward_bytes=10.75e6,
    backward_bytes=10.75e6,
    microbatch_s=(3.125,) * 3,
    inner_step_s=0.05,
    average_bytes=(348e6,) * 3,
    state_bytes=(5.2e9,) * 3,
)


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(rough_homes, "AVERAGE_CHUNKS", 120)
    with scaled_chunks():
        yield RoughHomes(SIZES)


def test_a_thin_uplink_is_cut_from_the_average_and_gets_work_only_once_it_has_recovered(world):
    home = world.contributors_of(1)[0]
    world.until(lambda: world.is_averaging)
    world.run(120.0)
    world.uplink(home.name).rate = 2 * MBIT
    records = [world.next_round() for _ in range(3)]
    assert [chunks.stage for chunks in records[0].local_steps.trace.averages if chunks.first_chunk] == [1]
    assert [sum(map(bool, record.work.values())) for record in records] == [14, 14, 14]
    world.uplink(home.name).rate = HOME_UP
    world.next_round()
    assert world.next_round().work[home.name]


def test_a_new_leader_does_not_take_the_work_that_it_inherits_for_the_pace(world):
    world.run(world.next_round().work_seconds / 2)
    rough.worst_speed(world, "leader_reboot")
    record = world.rounds[-1][1].record
    assert world.notes["leader"]
    assert record.dropped_tokens < record.tokens / 10


def test_a_newcomer_works_in_the_round_in_which_it_comes(world):
    world.contribute()
    assert world.next_round().work[world.contributors[-1].name]


def test_holders_shorten_the_average_and_a_lab_link_that_fails_them_costs_no_home_its_work(world):
    world.next_round()
    record = world.next_round()
    sending_once_s = SIZES.average_bytes[1] / HOME_UP
    assert record.seconds - record.work_seconds < 1.6 * sending_once_s  # without the holders, a home sends it twice
    world.until(lambda: world.is_averaging)
    world.uplink("lab").rate = 10 * MBIT
    assert sum(map(bool, world.next_round(4 * 3600).work.values())) == 15
    assert not world.notes["left-out"]
