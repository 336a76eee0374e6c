"""A small form of `scripts/bench open --only rough`: rules that show only when bytes take their time."""

from __future__ import annotations

import pytest

from benchmarks.open import rough, rough_homes
from benchmarks.open.rough_homes import HOME_UP, MBIT, RoughHomes, scaled_chunks

pytestmark = pytest.mark.slow


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(rough_homes, "AVERAGE_CHUNKS", 120)
    with scaled_chunks():
        yield RoughHomes(3, 5, 4)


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
    rough.goodput_of(world, world.next_round(), "leader_reboot")
    record = world.rounds[-1][1].record
    assert world.notes["leader"]
    assert record.dropped_tokens < record.tokens / 10


def test_a_newcomer_works_in_the_round_in_which_it_comes(world):
    world.contribute()
    assert world.next_round().work[world.contributors[-1].name]
