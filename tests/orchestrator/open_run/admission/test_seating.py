"""Whom the door of the shipped open run admits, and for how long, in virtual time."""

from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest

from actors.interface.status import ContributorStatus
from actors.steps.consensus.commit_record import FaultEntry
from actors.steps.consensus.details import summary
from actors.steps.open_run.flowing.useful_uplink import MBIT
from actors.steps.shared.faults import Fault
from orchestrator.config.loading import load
from orchestrator.open_run.admission.door import IDLE_ROUNDS, TENURE_S, Admitted, Door, Refused
from orchestrator.open_run.admission.seating import JOINING_S, Seating
from orchestrator.planning.present_gain import gain_sentence, present_gain
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.open_run.admission.test_door import machine
from tests.orchestrator.open_run.admission.test_service import status_of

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
        record = commit_record(commit, standing_by=((seat.name, 2 * MBIT),))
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
            record = commit_record(commit, standing_by=((seat.name, 2 * MBIT),))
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


def test_a_thin_downlink_is_refused_like_a_thin_uplink(door):
    thin, good = answers(Seating(shipped()), door, 1, [replace(home(0, 1000), down_mbps=15), home(1, 1000)])
    assert "with its downlink of 15 Mbit/s" in thin.reason and isinstance(good, Admitted)


class FullRun:
    """Has seats for the first two of three equal homes, and a round every 200 s."""

    def __init__(self, door, first_tflops=100.0):
        self.door = door
        self.seating = Seating(shipped("public.max_contributors=2"))
        self.homes = [home(0, 1000, first_tflops), home(1, 1000), home(2, 1000)]
        self.seats = [answer.name for answer in answers(self.seating, door, 1, self.homes[:2])]
        self.now = 1

    def play(self, *credits, members=2, waiting=1, summary_first=False):
        """Each credit is that of the second home in a round. Return why it has to leave."""
        for credit in credits:
            self.now += 200
            stages = {f"s{stage}r0": stage for stage in range(self.seating.setup.stages)} | dict.fromkeys(self.seats, 0)
            status = replace(
                LAB,
                contributors=tuple(ContributorStatus(seat, "", 0) for seat in self.seats),
                votes=(*LAB.votes, *(replace(LAB.votes[0], name=seat) for seat in self.seats[:members])),
                latest=commit_record(self.now, stages=stages),
                round_work=dict.fromkeys(stages, 100) | {self.seats[1]: credit},
            )
            if summary_first:
                self.seating.review(self.door, self.now, replace(status, latest=summary(status.latest), round_work={}))
            answers(self.seating, self.door, self.now, self.homes[2 : 2 + waiting], status)
        assert not self.door.dismissal_of(self.homes[0])
        return self.door.dismissal_of(self.homes[1])


def test_a_seat_without_credit_is_freed_only_for_one_who_waits_and_is_not_retaken_at_once(door):
    run = FullRun(door)
    assert not run.play(100, 0, 0, 0, 100, 0, 0, 0)
    assert not run.play(0, waiting=0)
    assert "earned no credit in 5 rounds" in run.play(0)
    assert "after an hour" in answers(run.seating, door, run.now + 3500, run.homes[1:2])[0].reason
    assert isinstance(answers(run.seating, door, run.now + 3700, run.homes[1:2])[0], Admitted)


def test_a_successor_begins_its_download_while_a_home_stands_by(door):
    seating = Seating(shipped("public.max_contributors=1"))
    (seat,) = answers(seating, door, 1, [home(0, 1000)])
    record = commit_record(8, standing_by=((seat.name, 2 * MBIT),), thin_downlinks=(seat.name,))
    (answer,) = answers(seating, door, 2, [home(1, 1000)], with_home(seat.name, latest=record))
    assert isinstance(answer, Admitted)
    assert not door.dismissal_of(home(0))


def test_a_newcomer_is_judged_by_whole_rounds_after_its_download(door):
    run = FullRun(door)
    assert not run.play(*[0] * int(JOINING_S / 400), members=1)
    assert not run.play(*[0] * IDLE_ROUNDS)  # it has joined in the middle of the first
    assert run.play(0)


@pytest.mark.parametrize(("credit", "keeps_seat"), [(80, True), (10, False)])
def test_a_seat_is_ranked_by_its_credit_and_not_by_its_claim(door, credit, keeps_seat):
    run = FullRun(door)
    assert not run.play(*[credit] * 4)
    assert bool(run.play(credit)) != keeps_seat
    run.now += TENURE_S
    assert bool(run.play(credit)) != keeps_seat
    if not keeps_seat:  # its claim does not bring it back before an equal one
        assert isinstance(answers(run.seating, door, run.now + 1, run.homes[1:], with_home(run.seats[0]))[1], Admitted)


def test_a_round_counts_when_its_details_come_after_its_summary(door):
    assert "earned no credit" in FullRun(door).play(*[0] * (1 + IDLE_ROUNDS), summary_first=True)


def test_a_machine_that_claims_too_little_costs_no_other_its_tenure(door):
    run = FullRun(door, first_tflops=0.001)
    assert not run.play(*[100] * 8)
    modest, honest = door.seated
    assert honest.claimed_speed / 10 <= modest.claimed_speed * 1.001  # public.min_tflops is 10
    assert honest.earned_speed < honest.claimed_speed / 4


def test_a_home_that_recovers_leaves_only_when_its_successor_computes(door):
    seating = Seating(shipped("public.max_contributors=1"))
    (first,) = answers(seating, door, 1, [home(0, 1000)])
    dip = commit_record(8, standing_by=((first.name, 2 * MBIT),))
    (second,) = answers(seating, door, 2, [home(1, 1000)], with_home(first.name, latest=dip))
    status = replace(with_home(first.name, latest=commit_record(16)), without_stage=(first.name, second.name))
    seating.review(door, 3, status)
    assert not door.dismissal_of(home(0))
    for now in (4, 5):
        seating.review(door, now, replace(status, non_voters=(replace(LAB.votes[0], name=second.name),)))
    assert "more machines than seats" in door.dismissal_of(home(0))
    assert not door.dismissal_of(home(1))


def suspended_run(seat, commit, fault, rounds, returns_in):
    entry = FaultEntry("peer", seat, fault.name, (0,), rounds, returns_in, is_suspended=True)
    return with_home(seat, latest=commit_record(commit, faults=(entry,)))


@pytest.mark.parametrize("waiting", [0, 1])
def test_a_suspended_machine_leaves_its_seat_to_one_who_waits_and_is_refused_until_its_time_is_over(door, waiting):
    seating = Seating(shipped("public.max_contributors=1"))
    faulty, *others = (home(number, 1000) for number in range(1 + waiting))
    (seat,) = answers(seating, door, 1, [faulty])
    successors = answers(seating, door, 2, others, suspended_run(seat.name, 1, Fault.SLOW, 7, 8))
    assert all(isinstance(answer, Admitted) for answer in successors)
    assert bool(door.dismissal_of(faulty)) == bool(waiting)
    if waiting:
        later = (replace(LAB, latest=commit_record(commit)) for commit in range(2, 9))
        *refusals, last = (answers(seating, door, 3, [faulty], status)[0] for status in later)
        assert all(isinstance(answer, Refused) and not answer.final for answer in refusals)
        assert "6 more rounds" in refusals[0].reason and Fault.SLOW.rule.advice in refusals[0].reason
        assert not isinstance(last, Refused)


def test_a_wrong_program_stays_out_twice_as_long_each_time_even_with_a_new_key(door):
    seating = Seating(shipped())
    commits = count(1)
    for rounds_out in (14, 28, 56):
        (seat,) = answers(seating, door, 1, [home(0, 1000)])
        seating.review(door, 1, suspended_run(seat.name, next(commits), Fault.NO_LOG, 14, 15))
        assert f"{rounds_out} more rounds" in door.dismissal_of(home(0))
        for _ in range(rounds_out):
            seating.review(door, 1, replace(LAB, latest=commit_record(next(commits))))
