"""Labs behind independent queues find a time at which all their jobs run, and do not idle without a limit."""

from __future__ import annotations

import math
import random

import pytest

from actors.interface.config import MeshSettings
from orchestrator.slurm.common_start import (
    BUSY_S,
    MAX_FRUITLESS_STARTS,
    MAX_STALLED_PERIODS,
    Hold,
    IdleRule,
    Requeue,
    Wait,
)

LIMIT_S = 600
HOUR_S = 3600
WEEK_S = MAX_STALLED_PERIODS * HOUR_S
TICK_S = 60
MESH = MeshSettings(idle_limit_s=LIMIT_S)


def meeting(submitted, queues, limit_s=LIMIT_S):
    """Return when all jobs first run together, or None if one is held, and the seconds that each has idled.

    `queues` has the time for which each lab's queue keeps every one of its attempts.
    """
    labs = range(len(queues))
    starts_at = [submitted[lab] + queues[lab] for lab in labs]
    attempts = [0 for _ in labs]
    idle_s = [0 for _ in labs]
    stalled_since = [math.inf for _ in labs]
    rules = {}
    for now in range(0, 2 * WEEK_S, TICK_S):
        for lab in labs:
            if lab not in rules and now >= starts_at[lab]:
                rules[lab] = IdleRule(
                    MeshSettings(idle_limit_s=limit_s),
                    queued_s=queues[lab],
                    fruitless_starts=attempts[lab],
                    stalled_since=stalled_since[lab],
                )
                attempts[lab] += 1
        if len(rules) == len(labs):
            return now, idle_s
        for lab, rule in list(rules.items()):
            idle_s[lab] += TICK_S
            match rule.handle(now, "the others"):
                case [Requeue(begin=begin)]:
                    stalled_since[lab] = rules.pop(lab).stalled_since
                    starts_at[lab] = begin + queues[lab]
                case [Hold()]:
                    return None, idle_s
    raise AssertionError("the jobs requeue for ever")


@pytest.mark.parametrize("slowest_s", [0, 5 * 60, 11 * 60, 40 * 60, HOUR_S, 5 * HOUR_S + 1800])
def test_the_labs_meet_although_the_queue_of_one_always_keeps_it_for_long(slowest_s):
    rng = random.Random(slowest_s)
    for _ in range(50):
        submitted = [rng.randrange(2 * HOUR_S) for _ in range(4)]
        queues = [slowest_s, *(rng.randrange(LIMIT_S // 2) for _ in range(3))]
        last = max(map(sum, zip(submitted, queues, strict=True)))
        met_at, _ = meeting(submitted, queues)
        # The slow lab may have given up just before the last one came. It then passes its queue once more.
        back_at = (last // HOUR_S + 1) * HOUR_S + slowest_s
        assert met_at <= (back_at // HOUR_S + 1) * HOUR_S + LIMIT_S


@pytest.mark.parametrize("limit_s", [0, HOUR_S // 2, HOUR_S - 300, HOUR_S, HOUR_S + 300, 2 * HOUR_S, 3 * HOUR_S])
def test_the_labs_meet_at_the_next_common_start_whatever_their_idle_limit_is(limit_s):
    rng = random.Random(limit_s)
    for _ in range(50):
        submitted = [rng.randrange(8 * HOUR_S) for _ in range(4)]
        queues = [rng.randrange(LIMIT_S // 2) for _ in submitted]
        last = max(map(sum, zip(submitted, queues, strict=True)))
        met_at, _ = meeting(submitted, queues, limit_s)
        assert met_at is not None and met_at <= (last // HOUR_S + 1) * HOUR_S + LIMIT_S


def test_a_job_that_keeps_its_nodes_after_a_long_queue_does_not_leave_at_a_common_start():
    for queue_s in (HOUR_S - 60, HOUR_S, HOUR_S + 60):
        rule = IdleRule(MESH, recent_queues_s=[queue_s, 0])
        assert rule.handle(0, "north") == [Wait("north", HOUR_S + LIMIT_S)]


def test_a_lab_whose_partner_never_comes_idles_for_a_bounded_time():
    met_at, idle_s = meeting([0, 1000 * HOUR_S], [0, 0])
    assert met_at is None and idle_s[0] == MAX_STALLED_PERIODS * (LIMIT_S + TICK_S) + TICK_S


def test_by_default_a_job_is_there_for_a_lab_that_returns_within_hours_and_then_idles_far_less():
    for minutes in range(5, 720, 55):
        assert meeting([0, 60 * minutes], [0, 0], limit_s=0)[0] <= 60 * minutes + TICK_S
    met_at, idle_s = meeting([0, 60 * HOUR_S + 1200], [0, 0], limit_s=0)
    assert met_at == 61 * HOUR_S and idle_s[0] < 24 * HOUR_S


def test_neither_many_short_attempts_nor_one_long_queue_hold_a_job():
    for starts, stalled_s in ((10 * MAX_FRUITLESS_STARTS, WEEK_S / 2), (2, 2 * WEEK_S)):
        rule = IdleRule(MESH, fruitless_starts=starts, stalled_since=-stalled_s)
        assert rule.handle(0, "north") + rule.handle(600, "north") == [Wait("north", 600), Requeue("north", HOUR_S)]


def test_a_run_that_has_trained_again_after_a_pause_is_awaited_patiently_again():
    rule = IdleRule(MeshSettings())
    rule.handle(0, "north", has_stepped=True)
    rule.handle(100, "", has_stepped=True)
    assert rule.handle(20 * HOUR_S, "north", has_stepped=True) == [Wait("north", 20 * HOUR_S + 5400)]


def test_a_wait_begins_anew_after_all_were_there_but_not_when_another_lab_is_awaited():
    rule = IdleRule(MESH)
    assert rule.handle(0, "north") == [Wait("north", 600)]
    assert rule.handle(500, "") == rule.handle(900, "") == []
    assert rule.handle(1000, "north") == [Wait("north", 1600)]
    assert rule.handle(1500, "south") == [Wait("south", 1600)]
    assert rule.handle(1600, "south") == [Requeue("south", HOUR_S)]
    assert rule.handle(9000, "south") == []


def test_a_late_job_that_has_trained_waits_no_longer_than_others():
    rule = IdleRule(MESH, queued_s=HOUR_S)
    assert rule.handle(0, "north", has_stepped=True) == [Wait("north", LIMIT_S)]


def test_a_job_whose_time_limit_always_ends_its_wait_is_held_too():
    rule = IdleRule(MESH, fruitless_starts=MAX_FRUITLESS_STARTS, stalled_since=0)
    assert rule.handle(WEEK_S, "north") == [Hold("north")]
    assert rule.stalled_since == math.inf  # its user's release gives it another week


@pytest.mark.parametrize("limit_s", [0, LIMIT_S, 5 * HOUR_S])
def test_by_default_a_job_leaves_after_90_minutes_however_long_its_queue_is(limit_s):
    rule = IdleRule(MeshSettings(idle_limit_s=limit_s), queued_s=9 * HOUR_S, recent_queues_s=[9 * HOUR_S])
    assert rule.handle(100, "north") == [Wait("north", 5500)]
    assert rule.handle(5500, "north") == [Requeue("north", 5500)]


def test_a_lab_whose_centre_allows_it_waits_as_long_as_its_queue_takes_or_without_a_limit():
    rule = IdleRule(MeshSettings(idle_limit_s=LIMIT_S, max_idle_s=0), recent_queues_s=[9 * HOUR_S])
    assert rule.handle(0, "north") == [Wait("north", 9 * HOUR_S + LIMIT_S)]
    rule = IdleRule(MeshSettings(max_idle_s=0))
    assert rule.handle(0, "north") == rule.handle(1000 * HOUR_S, "north") == []


@pytest.mark.parametrize(
    ("together_s", "has_stepped", "until"), [(300, False, 5400), (300, True, 10_700), (BUSY_S, False, 11_300)]
)
def test_a_start_that_comes_to_nothing_does_not_renew_the_90_minutes(together_s, has_stepped, until):
    rule = IdleRule(MESH, recent_queues_s=[9 * HOUR_S])
    rule.handle(0, "north")
    rule.handle(5000, "", has_stepped=has_stepped)
    assert rule.handle(5000 + together_s, "north", has_stepped=has_stepped) == [Wait("north", until)]
