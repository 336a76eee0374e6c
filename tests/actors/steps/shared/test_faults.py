"""How faults become suspensions, and for how long."""

import pytest

from actors.steps.shared.fault_record import LONGEST_SUSPENSION, REMEMBERED_ROUNDS, FaultRecord
from actors.steps.shared.faults import Fault


def end_rounds(record, count=1):
    for _ in range(count):
        record.end_round({"home"}, lambda peer: True)


def suspensions(fault, rounds):
    """Return their lengths, for a machine that has the fault in each round in which it works."""
    record = FaultRecord()
    lengths = []
    for _ in range(rounds):
        if not record.is_suspended("home"):
            lengths.append(record.enter("home", fault))
        end_rounds(record)
    return [length for length in lengths if length]


def test_a_round_is_one_strike_and_an_old_strike_is_forgotten():
    record = FaultRecord()
    assert not record.enter("home", Fault.SLOW) and not record.enter("home", Fault.UNFINISHED)
    end_rounds(record, REMEMBERED_ROUNDS)
    assert not record.enter("home", Fault.SLOW)
    end_rounds(record)
    assert record.enter("home", Fault.EXCLUDED) and record.cause("home") is Fault.EXCLUDED


def test_the_suspensions_of_a_wrong_program_double():
    lengths = suspensions(Fault.NO_LOG, 4000)
    assert lengths[:4] == [7, 14, 28, 56] and lengths[-1] == LONGEST_SUSPENSION


@pytest.mark.parametrize("fault", [fault for fault in Fault if fault.rule.may_pass])
def test_no_suspension_of_a_bad_night_has_ten_rounds_but_those_of_a_bad_week_do(fault):
    night = suspensions(fault, 250)  # eleven hours of the shipped run
    assert night == sorted(night) and night[0] < night[-1] < 10
    assert suspensions(fault, 3000)[-1] > 500


def test_small_faults_count_neither_in_an_outage_nor_against_founders():
    record = FaultRecord()
    for _ in range(3):
        record.enter("founder", Fault.STALLS, is_founder=True)
        record.excuse_round()
        record.enter("home", Fault.STALLS)
        end_rounds(record)
    assert not record.published({"home", "founder"}, str)


def test_a_later_leader_goes_on_with_strikes_and_suspensions():
    first = FaultRecord()
    end_rounds(first, 50)
    first.enter("home", Fault.SLOW)
    second = FaultRecord()
    second.adopt(first.published({"home"}, str))
    end_rounds(second)
    rounds = second.enter("home", Fault.SLOW)
    third = FaultRecord()
    third.adopt(second.published({"home"}, str))
    end_rounds(third, rounds)
    assert third.is_suspended("home")
    end_rounds(third)
    assert not third.is_suspended("home") and third.enter("home", Fault.SLOW) > rounds
