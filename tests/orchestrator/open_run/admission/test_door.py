"""The queue at a door, in virtual time."""

import sys

from orchestrator.open_run.admission import door as module
from orchestrator.open_run.admission.door import (
    ARRIVAL_S,
    KEEP_PLACE_S,
    MAX_PER_SOURCE,
    Admitted,
    Applicant,
    Door,
    Queued,
)
from orchestrator.open_run.admission.files import DoorFiles


def machine(number, name="", source="", account=""):
    return Applicant(account or f"{number:016x}", f"{number:064x}", name or f"n{number}", source or f"source-{number}")


def door_with(count, now=0.0):
    door = Door(now, "door", 0, "start")
    for number in range(count):
        assert door.ask(now, machine(number)).place == number + 1
    return door


def test_machines_are_admitted_in_their_order_and_only_as_far_as_there_is_room():
    door = door_with(4)
    door.look(1, 2, ())
    answers = [door.ask(2, machine(number)) for number in (3, 2, 1, 0)]
    assert [type(one) for one in answers] == [Queued, Queued, Admitted, Admitted]
    assert answers[0].wait_s > answers[1].wait_s > 0
    door.look(3, 2, ())  # the run does not show the two yet
    assert door.ask(4, machine(2)).place == 1
    door.look(5, 1, {answers[2].name, answers[3].name})
    assert isinstance(door.ask(6, machine(2)), Admitted)
    assert door.ask(6, machine(0)) == answers[3]


def test_a_silent_machine_holds_nobody_up_and_has_its_place_again_when_it_returns():
    door = door_with(3)
    for number in (1, 2):
        door.ask(200, machine(number))
    door.look(201, 0, ())
    assert door.ask(202, machine(2)).place == 2
    door.ask(203, machine(0))
    door.look(204, 0, ())
    assert [door.ask(205, machine(number)).place for number in range(3)] == [1, 2, 3]
    door.look(206 + KEEP_PLACE_S, 0, ())
    assert [door.ask(207 + KEEP_PLACE_S, machine(number)).place for number in (2, 0)] == [1, 2]


def test_a_machine_that_never_arrives_loses_its_seat():
    door = door_with(2)
    door.look(1, 1, ())
    assert isinstance(door.ask(1, machine(0)), Admitted)
    assert isinstance(door.ask(ARRIVAL_S + 1, machine(1)), Queued)
    door.look(ARRIVAL_S + 2, 1, ())
    assert isinstance(door.ask(ARRIVAL_S + 3, machine(1)), Admitted)


def test_after_a_resume_members_come_first_with_new_tickets_and_the_queue_keeps_its_order(tmp_path):
    door = door_with(3)
    door.look(1, 1, ())
    old = door.ask(1, machine(0)).name
    DoorFiles(tmp_path).save(door.state)
    resumed = Door(1e6, "door", 1, "another", DoorFiles(tmp_path).load())
    resumed.look(1e6 + 30, 1, ())
    assert [resumed.ask(1e6 + 31, machine(number)).place for number in (9, 2, 1)] == [4, 3, 2]
    assert resumed.ask(1e6 + 32, machine(0)).name == old.replace("-0-", "-1-")


def test_a_name_belongs_to_the_account_that_was_first_admitted_with_it_on_all_its_machines():
    door = Door(0, "door", 0, "start")
    door.look(0, 5, ())
    names = {door.ask(1, machine(number, "Ada", account="a")).name for number in range(2)}
    assert len(names) == 2
    assert door.ask(1, machine(7, "ADA")).final


def test_one_address_cannot_fill_the_queue_and_a_full_queue_refuses_at_once(monkeypatch):
    monkeypatch.setattr(module, "MAX_WAITING", 12)
    door = Door(0, "door", 0, "start")
    answers = [door.ask(0, machine(number, source="one")) for number in range(100)]
    assert sum(isinstance(one, Queued) for one in answers) == MAX_PER_SOURCE
    answers = [door.ask(0, machine(number)) for number in range(100, 200)]
    assert [isinstance(one, Queued) for one in answers] == [True] * 4 + [False] * 96
    assert not answers[-1].final
    assert len(door.state.entries) == 12


def test_a_banned_account_frees_its_seat():
    door = door_with(2)
    door.look(1, 1, ())
    door.ask(1, machine(0))
    door.look(2, 1, (), {machine(0).account})
    assert isinstance(door.ask(3, machine(1)), Admitted)


def lines_run(count):
    """Count the lines that a door runs while all ask, it looks, and all ask again."""
    lines = 0

    def trace(frame, event, argument):
        nonlocal lines
        lines += 1
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        door = door_with(count)
        door.look(1, 3, ())
        for number in range(count):
            door.ask(2, machine(number))
    finally:
        sys.settrace(before)
    return lines


def test_ten_times_the_queue_is_at_most_twelve_times_the_work():
    assert lines_run(1000) <= 12 * lines_run(100)
