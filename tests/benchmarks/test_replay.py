"""The replay of labs' jobs, with times that can be followed by hand."""

from __future__ import annotations

import itertools
from dataclasses import replace
from statistics import median

import pytest

from benchmarks.labs.queues import Club, lab_lines
from benchmarks.labs.replay import REQUEUE_S, Replay
from benchmarks.labs.schedulers import DrawnQueue, TracedQueue, read_trace, uneven_month
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.planning.majority_cuts import MajorityCut, MajorityCuts
from orchestrator.planning.queue_gain import presences_with_cuts, steps_per_s

HOUR_S = 3600
NOTICE_S = 300
CONFIG = load(None, ["mesh.idle_limit_s=600", "checkpoint.interval=200", "checkpoint.url=kept"])
ALL = MajorityCut(frozenset("abcd"), (), (), 60.0, save_s=200.0, start_s=100.0, fetch_s=50.0)
THREES = [replace(ALL, labs=ALL.labs - {lab}, step_s=80.0) for lab in "abcd"]
CUTS = MajorityCuts((ALL, *THREES), {}, {}, 3, (), None)


def played(hours, config=CONFIG, **periods):
    """Replay labs that are there all the time, unless they have periods, in hours."""
    queues = {}
    for lab in "abcd":
        own = periods.get(lab, [(0, 1000)])
        queues[lab] = TracedQueue([(HOUR_S * start, HOUR_S * end) for start, end in own], NOTICE_S)
    return Replay(config, CUTS, queues, NOTICE_S).play(hours * HOUR_S)


def test_three_labs_go_on_while_one_is_away_and_take_it_in_again():
    outcome = played(12, b=[(0, 4), (8, 1000)])
    assert outcome.switches_s == pytest.approx([375, 375], abs=15) and outcome.lost_steps == 0
    assert outcome.learned == pytest.approx((8 * HOUR_S - 115 - NOTICE_S - 390) / 60 + (4 * HOUR_S - 60) / 80, abs=3)


def test_two_labs_wait_and_give_their_cards_back():
    outcome = played(12, a=[(0, 4)], b=[(0, 4)])
    assert outcome.learned == pytest.approx((4 * HOUR_S - 115 - NOTICE_S) / 60, abs=2)
    assert outcome.requeues >= 14 and outcome.allocated_s < (4 * 4 + 2 * 2) * HOUR_S


def test_by_default_waiting_labs_are_away_only_while_slurm_requeues_them():
    patient = replace(CONFIG, mesh=replace(CONFIG.mesh, idle_limit_s=0.0))
    away = {"a": [(0, 4), (8.25, 1000)], "b": [(0, 4), (8.25, 1000)]}
    outcome = played(12, patient, **away)
    assert outcome.requeues == 4
    assert outcome.allocated_s == pytest.approx((4 * 12 - 2 * 4.25) * HOUR_S - 4 * REQUEUE_S, abs=2 * NOTICE_S - 300)
    assert outcome.learned > played(12, **away).learned + 40  # those wait for the next full hour


def test_a_few_steps_between_two_long_waits_renew_the_idle_limit_and_are_kept():
    patient = replace(CONFIG, mesh=replace(CONFIG.mesh, idle_limit_s=0.0))
    outcome = played(10, patient, a=[(0, 4), (5.35, 5.6), (7, 1000)], b=[(0, 4)])
    assert outcome.requeues == 0 and outcome.lost_steps == 0


def test_a_weekend_without_the_others_holds_no_job():
    outcome = played(72, a=[(0, 4), (64, 1000)], b=[(0, 4), (64, 1000)])
    assert outcome.holds == 0 and outcome.learned > 11 * 60


def test_three_labs_of_a_drawn_month_have_short_stays_and_gaps_and_also_stay_for_days():
    uneven = [own for seed in range(8) for own in list(uneven_month(seed).values())[:3]]
    stays = [end - start for own in uneven for start, end in own]
    gaps = [after[0] - before[1] for own in uneven for before, after in itertools.pairwise(own)]
    assert 0.4 < sum(stay < 1800 for stay in stays) / len(stays) < 0.6 and max(stays) > 72 * HOUR_S
    assert 0 < min(gaps) < median(gaps) < 900


def drawn(days, killed_share=0.0, cuts=CUTS):
    """Replay so many days from the first step. The plan does not count the wait until all four labs first meet."""
    queues = {lab: DrawnQueue(lab, 0.7, 12 * HOUR_S, killed_share) for lab in "abcd"}
    replay = Replay(CONFIG, cuts, queues, NOTICE_S)
    first_hour = next(hour for hour in itertools.count() if replay.play(hour * HOUR_S).learned)
    return replay.play((first_hour + days * 24) * HOUR_S)


@pytest.mark.slow
def test_labs_with_queues_are_as_fast_as_planned_and_lose_steps_only_to_kills():
    days = 400  # the steps of 100 days scatter by 7 %
    outcome = drawn(days)
    presences = presences_with_cuts(CUTS, dict.fromkeys("abcd", 0.7), CONFIG.mesh, NOTICE_S)
    planned = steps_per_s(CUTS, presences) * days * 24 * HOUR_S
    assert outcome.learned == pytest.approx(planned, rel=0.06) and outcome.lost_steps == 0
    assert drawn(10, killed_share=0.5).lost_steps > 0


@pytest.mark.parametrize("delimiter", ",;\t")
def test_a_trace_may_have_comments_a_header_and_rows_in_any_order(tmp_path, delimiter):
    text = "\ufeff# May\r\nend_min, lab ,start_min\r\n\r\n30,b,20 # late\r\n15,a,10\r\n25,B,12\r\n16,a,15\r\n"
    (tmp_path / "jobs.csv").write_text(text.replace(",", delimiter), newline="")
    assert list(read_trace(tmp_path / "jobs.csv").items()) == [("b", [(120, 1200)]), ("a", [(0, 300), (300, 360)])]


@pytest.mark.parametrize("row", ["a,5", "a;0;5", "a,5,1", "a,0,nan", "a,noon,5", ",0,5"])
def test_a_wrong_row_of_a_trace_is_named(tmp_path, row):
    (tmp_path / "jobs.csv").write_text(f"a,0,1\n{row}\n")
    with pytest.raises(ConfigError, match="line 2"):
        read_trace(tmp_path / "jobs.csv")


def test_a_stray_row_long_before_the_jobs_changes_neither_the_shares_nor_the_gain():
    day = [(0.0, 24.0 * HOUR_S)]
    late = [(start + 2e9, end + 2e9) for start, end in day]
    club = Club(CONFIG, replace(CUTS, shares=dict.fromkeys("abcd", 0.5)), 180.0, 0.0, NOTICE_S)
    trace = dict.fromkeys("abcd", late) | {"e": day}
    assert list(lab_lines(trace))[3:] == ["Lab 'd': 1 job, for 100 % of the time.", "Lab 'e': 1 job, left out."]
    assert club.with_trace(trace)[0] == pytest.approx(club.with_trace(dict.fromkeys("abcd", day))[0])


@pytest.mark.parametrize(("late", "trains"), [("a", False), ("d", True)])
def test_a_trace_trains_once_the_host_meets_a_majority_and_says_so_otherwise(late, trains, capsys):
    club = Club(CONFIG, replace(CUTS, shares=dict.fromkeys("abcd", 0.5)), 180.0, 0.0, NOTICE_S)
    gain, _ = club.with_trace({lab: [(0.0, HOUR_S)] for lab in "abcd"} | {late: [(2.0 * HOUR_S, 3.0 * HOUR_S)]})
    assert (gain > 0) == trains
    assert ("a majority with the host, 'a'" in capsys.readouterr().err) != trains
