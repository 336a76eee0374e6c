"""Whom the door of the shipped open run admits, and for how long, in virtual time."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from actors.steps.core.useful_uplink import MBIT
from orchestrator.config.loading import load
from orchestrator.planning.present_gain import gain_sentence, present_gain
from orchestrator.run.public.door import TENURE_S, Admitted, Door, Refused
from orchestrator.run.public.seating import Seating
from tests.orchestrator.run.public.test_door import machine
from tests.orchestrator.run.public.test_service import status_of

LAB = status_of(*[[25_000.0]] * 6, [25_000.0] * 2)


def shipped(*settings):
    return load("cluster_configs/runs/open_3b.yaml", ["public.min_up_mbps=0", *settings])


def home(number, up_mbps=250.0, tflops=100.0):
    return replace(machine(number), up_mbps=up_mbps, tflops=tflops)


def with_home(name, **changes):
    return replace(LAB, without_stage=(name,), votes=(*LAB.votes, replace(LAB.votes[0], name=name)), **changes)


def answers(seating, door, now, homes, status=LAB):
    for one in homes:
        door.ask(now, one)
    seating.review(door, now, status)
    return [door.ask(now, one) for one in homes]


@pytest.fixture
def door():
    return Door(0, "door", 0, "start")


def test_a_slow_home_hears_what_it_needs_alone_and_is_admitted_with_many_like_it(door):
    seating = Seating(shipped())
    (alone,) = answers(seating, door, 1, [home(0, 50)])
    assert isinstance(alone, Refused) and not alone.final
    assert "50 Mbit/s" in alone.reason and "it needs" in alone.reason
    assert isinstance(answers(seating, door, 2, [home(number, 50) for number in range(48)])[0], Admitted)


def test_a_scarce_seat_goes_to_the_fastest_and_changes_hands_only_after_hours(door):
    seating = Seating(shipped("public.max_contributors=1"))
    slow, better, best = (home(number, 1000, tflops) for number, tflops in enumerate((12, 25, 160)))
    waiting, seat = answers(seating, door, 1, [slow, better])
    assert isinstance(seat, Admitted) and not isinstance(waiting, Admitted)
    answers(seating, door, TENURE_S, [slow, best], with_home(seat.name))
    assert not door.dismissal_of(better)
    answers(seating, door, TENURE_S + 2, [slow, best], with_home(seat.name))
    assert "faster machine waits" in door.dismissal_of(better)
    assert isinstance(answers(seating, door, TENURE_S + 4, [slow, best])[1], Admitted)


def test_a_home_whose_uplink_has_become_too_thin_frees_its_seat_after_two_rounds(door):
    seating = Seating(shipped())
    (seat,) = answers(seating, door, 1, [home(0, 1000)])
    for commit in (8, 16):
        assert not door.dismissal_of(home(0))
        record = SimpleNamespace(commit=commit, standing_by=((seat.name, 2 * MBIT),))
        seating.review(door, commit, with_home(seat.name, latest=record))
    assert "uplink of 2 Mbit/s" in door.dismissal_of(home(0))


@pytest.mark.parametrize(("tokens_per_s", "verdict"), [(25_000, "does not beat"), (100_000, "run beats")])
def test_the_status_says_whether_the_run_beats_the_lab_alone(tokens_per_s, verdict):
    assert present_gain(shipped(), LAB) is None
    status = replace(LAB, latest=SimpleNamespace(tokens=tokens_per_s, seconds=1.0))
    assert verdict in gain_sentence(present_gain(shipped(), status))


def test_a_line_that_is_fast_only_in_bursts_waits_twice_as_long_each_time(door):
    seating = Seating(shipped())
    now = 1
    for hours in (1, 2, 4):
        (seat,) = answers(seating, door, now, [home(0, 1000)])
        for commit in (8, 16):
            record = SimpleNamespace(commit=commit, standing_by=((seat.name, 2 * MBIT),))
            seating.review(door, now, with_home(seat.name, latest=record))
        now += 3600 * hours + 1
        assert isinstance(answers(seating, door, now - 2, [home(0, 1000)])[0], Refused)


@pytest.mark.parametrize(("later_s", "comes_first"), [(1000, False), (TENURE_S + 2, True)])
def test_a_machine_that_has_missed_its_seat_comes_last_only_for_some_hours(door, later_s, comes_first):
    seating = Seating(shipped("public.max_contributors=1"))
    fast = home(0, 1000, 160)
    answers(seating, door, 1, [fast])
    seating.review(door, 900, with_home("another"))
    assert isinstance(answers(seating, door, later_s, [home(1, 1000, 12), fast])[1], Admitted) == comes_first
