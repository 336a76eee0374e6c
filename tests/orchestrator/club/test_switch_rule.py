"""When a lab starts, hands over, waits or signs, and whom it takes for present."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations
from types import SimpleNamespace

import pytest

from actors.club.roll_answer import MAX_WORD_BYTES, PRESENT, roll_answer
from actors.steps.consensus.timeline import MAX_ROLLBACKS
from actors.transport.gossip.gossip_connection import MAX_FRAME
from actors.transport.security.identity import Identity
from orchestrator.club.network.asking import Network, OwnPortError
from orchestrator.club.switching.roll_call import RollCall
from orchestrator.club.switching.rule import (
    ABSENT_S,
    BEGINNING,
    SETTLE_S,
    CutSpeed,
    HandOver,
    Presence,
    Roll,
    Saved,
    Start,
    Switch,
    SwitchRule,
    Wait,
    WayBack,
)

CUTS = [CutSpeed(frozenset("ABCD"), 3.0), *(CutSpeed(frozenset(labs), 4.0) for labs in combinations("ABCD", 3))]
WITHOUT_D = 1
SAVED = Saved(0, 10, "hash")
RESTING = Presence(1, 10, SAVED)
SWITCH_S = 100.0
LOST_WAIT_S = 600.0


def effects(present, cut=0, me="A", overdue=(), **known):
    """Return what a lab does that has listened for long enough."""
    rule = SwitchRule(me, CUTS, 3, SWITCH_S, LOST_WAIT_S)
    roll = Roll(present[me], {lab: one for lab, one in present.items() if lab != me}, cut, overdue, **known)
    rule.handle(0.0, roll)
    return rule.handle(SETTLE_S, roll)


def test_a_run_starts_only_when_all_its_labs_have_just_been_heard():
    present = dict.fromkeys("ABCD", RESTING)
    assert effects(present) == [Start()]
    assert effects(present, overdue="D") == []


def test_three_labs_sign_their_cut_once_their_participants_have_ended():
    present = dict.fromkeys("ABC", RESTING)
    running = replace(RESTING, is_running=True)
    assert effects(present) == [Switch(WITHOUT_D, SAVED, 2, 0)]
    assert effects(present | {"A": running}) == [HandOver("the labs go on without D")]
    assert effects(present | {"B": running}) == []


def test_two_labs_wait():
    assert effects(dict.fromkeys("AB", RESTING)) == [Wait("waiting for C or D, since no cut has only A and B")]


def test_a_majority_begins_once_it_has_given_the_last_lab_the_time_of_a_switch():
    rule = SwitchRule("A", CUTS, 3, SWITCH_S, LOST_WAIT_S)
    new = Presence(1, 0, BEGINNING)
    rule.handle(-1000.0, Roll(new, {"B": new}, 0))
    roll = Roll(new, dict.fromkeys("BC", new), 0)
    assert rule.handle(0.0, roll) == rule.handle(ABSENT_S + SWITCH_S - 1, roll) == []
    assert rule.handle(ABSENT_S + SWITCH_S, roll) == [Switch(WITHOUT_D, BEGINNING, 2, 0)]
    assert effects({"A": new, "B": new, "C": replace(new, is_bound=True)}) == [Switch(WITHOUT_D, BEGINNING, 2, 0)]


def test_steps_before_the_first_checkpoint_are_given_up_only_after_the_wait_and_if_no_lab_knows_one():
    present = dict.fromkeys("ABC", Presence(1, 10, BEGINNING))
    (wait,) = effects(present)
    assert "waiting for D, which has 10 steps that no checkpoint has" in wait.reason
    assert effects(present | {"C": replace(present["C"], waited_s=LOST_WAIT_S)}) == [
        Switch(WITHOUT_D, BEGINNING, 2, 10)
    ]
    assert effects(present | {"C": RESTING}) == [Switch(WITHOUT_D, SAVED, 2, 0)]


def test_no_majority_begins_again_while_a_lab_knows_of_a_checkpoint_that_it_has_lost():
    present = dict.fromkeys("AB", Presence(1, 0, BEGINNING, is_bound=True))
    purged = Presence(1, 5000, None, waited_s=LOST_WAIT_S)
    assert effects(present | {"C": purged}) == [Wait("waiting for D, since no present lab has the checkpoint")]
    assert effects(present | {"B": RESTING, "C": purged}) == [Switch(WITHOUT_D, SAVED, 2, 4990)]


def test_the_host_does_not_begin_with_labs_that_know_only_an_earlier_founding():
    rule = SwitchRule("A", CUTS, 3, SWITCH_S, LOST_WAIT_S)
    new = Presence(2, 0, BEGINNING)
    roll = Roll(new, {"B": new, "C": replace(new, run=1)}, 0)
    assert rule.handle(0.0, roll) == []
    assert rule.handle(1000.0, roll) == [Wait("waiting for C to approve the new founding")]
    assert rule.handle(1001.0, Roll(new, dict.fromkeys("BC", new), 0)) == [Switch(WITHOUT_D, BEGINNING, 2, 0)]


def test_a_lab_with_an_earlier_founding_does_not_keep_a_majority_from_beginning():
    rule = SwitchRule("A", [CutSpeed(frozenset("ABCDE"), 2.0), *CUTS], 3, SWITCH_S, LOST_WAIT_S)
    new = Presence(2, 0, BEGINNING)
    roll = Roll(new, {"B": new, "C": new, "D": replace(new, run=1)}, 0)
    rule.handle(0.0, roll)
    assert rule.handle(1000.0, roll) == [Switch(1 + WITHOUT_D, BEGINNING, 2, 0)]


def test_unsaved_steps_are_given_up_only_after_the_wait():
    present = dict.fromkeys("ABC", replace(RESTING, step=14, waited_s=LOST_WAIT_S - 1))
    (wait,) = effects(present)
    assert "waiting for D, which has 4 steps that no checkpoint has" in wait.reason
    assert effects(present | {"C": replace(present["C"], waited_s=LOST_WAIT_S)}) == [Switch(WITHOUT_D, SAVED, 2, 4)]


def test_the_wait_for_a_killed_lab_is_not_cut_short_by_a_lab_that_remembers_an_earlier_pause():
    present = dict.fromkeys("AB", replace(RESTING, step=14, waited_s=1.0))
    present["D"] = replace(RESTING, waited_s=10 * LOST_WAIT_S)
    (wait,) = effects(present, WITHOUT_D)
    assert isinstance(wait, Wait)


def test_a_lab_that_falls_silent_in_its_run_has_the_time_of_a_switch_to_start_again():
    present = dict.fromkeys("ABC", RESTING)
    assert effects(present, silent_s={"D": ABSENT_S + SWITCH_S - 1}) == []
    assert effects(present, silent_s={"D": ABSENT_S + SWITCH_S}) == [Switch(WITHOUT_D, SAVED, 2, 0)]


def test_a_lab_that_may_have_forgotten_a_switch_starts_no_run():
    (wait,) = effects(dict.fromkeys("ABC", RESTING), WITHOUT_D, has_old_folder=True)
    assert "its folder may be older than a switch" in wait.reason


def test_a_lab_outside_the_run_signs_only_after_one_of_the_run_has_closed_it():
    present = dict.fromkeys("BCD", RESTING)
    assert effects(present, WITHOUT_D, me="D") == []
    assert effects(present | {"B": replace(RESTING, has_closed=True)}, WITHOUT_D, me="D") == [Switch(4, SAVED, 2, 0)]


def test_a_closed_run_never_starts_again():
    assert effects(dict.fromkeys("ABCD", RESTING) | {"C": replace(RESTING, has_closed=True)}) == [
        Switch(0, SAVED, 2, 0)
    ]


@pytest.mark.parametrize(("seconds_left", "pays"), [(801, True), (799, False)])
def test_a_returning_lab_is_taken_in_if_it_stays_long_enough_to_pay_for_two_switches(seconds_left, pays):
    present = dict.fromkeys("ABC", replace(RESTING, is_running=True))
    present["D"] = replace(RESTING, seconds_left=seconds_left)
    assert effects(present, WITHOUT_D) == [HandOver("D can take part")] * pays


class Relay(Network):
    """Passes all calls to one lab."""

    def __init__(self, folder):
        self.folder = folder

    def exchange(self, greeter, address, request):
        if greeter.identity.peer_id == Identity.load_or_create(self.folder / self.folder.name).peer_id:
            raise OwnPortError
        return "", roll_answer(self.folder, greeter.identity.peer_id, request)


class Callers:
    """Three labs whose clocks differ by days."""

    def __init__(self, folder):
        self.folder = folder
        self.keys = {lab: Identity.load_or_create(folder / lab / lab) for lab in "ABC"}
        self.relay = Relay(folder / "A")
        self.now = 0.0
        self.calls = {}
        for lab in self.keys:
            self.start(lab)

    def clock(self, lab):
        return self.now + 86400 * ord(lab)

    def start(self, lab):
        greeter = SimpleNamespace(identity=self.keys[lab])
        self.calls[lab] = RollCall(self.folder / lab, greeter, self.relay, self.clock(lab))

    def beat(self, labs, times=3, word=RESTING, **flags):
        for lab in labs * times:
            self.now += 1
            others = {key.peer_id: name for name, key in self.keys.items() if name != lab}
            assert self.calls[lab].call(self.clock(lab), word, ["relay"], others, **flags) == ["relay"]

    def present(self, lab):
        return sorted(self.calls[lab].present(self.clock(lab)))


def test_labs_hear_each_other_also_at_the_one_that_answers_and_miss_a_silent_one(tmp_path):
    callers = Callers(tmp_path)
    callers.beat("ABC")
    assert [callers.present(lab) for lab in "ABC"] == [["B", "C"], ["A", "C"], ["A", "B"]]
    callers.beat("AB", times=round(ABSENT_S))
    assert callers.present("A") == ["B"]


def test_a_command_that_has_started_again_knows_who_else_may_be_doing_so(tmp_path):
    callers = Callers(tmp_path)
    running = replace(RESTING, is_running=True)
    callers.beat("ABC", word=running)
    callers.beat("C", times=1, word=running, is_leaving=True)
    callers.beat("A", times=1, word=running)
    callers.calls["A"].remember()
    callers.now += 2 * ABSENT_S
    callers.start("A")
    assert callers.present("A") == []
    assert callers.calls["A"].silent_s(callers.clock("A")) == {"B": 2 * ABSENT_S}


def test_a_lab_is_heard_after_as_many_rollbacks_as_a_run_can_have(tmp_path):
    callers = Callers(tmp_path)
    saved = replace(SAVED, rollbacks=(9_999_999,) * MAX_ROLLBACKS, skips=((9_999_999, 9_999_999),) * 100)
    callers.beat("ABC", word=replace(RESTING, checkpoint=saved))
    assert callers.present("A") == ["B", "C"]


def test_the_longest_words_of_eight_labs_fit_into_an_answer_and_more_are_left_out(tmp_path):
    for peer in range(20):
        answer = roll_answer(tmp_path, f"{peer:064x}", PRESENT + b"x" * MAX_WORD_BYTES)
    assert 8 * MAX_WORD_BYTES < len(answer) < MAX_FRAME


def test_two_old_words_that_different_labs_have_kept_are_no_sign_of_life(tmp_path):
    callers = Callers(tmp_path)
    callers.beat("ABC")
    callers.relay.folder = tmp_path / "B"
    callers.beat("ABC")
    callers.now += 2 * ABSENT_S
    callers.start("A")
    for answering in "ABAB":
        callers.relay.folder = tmp_path / answering
        callers.beat("A", times=1)
        assert callers.present("A") == []


def going_back(lacking, first_commit=10, checkpoint=SAVED, keys="ABCD"):
    """Return what A does if the trustees ask for step 5, given the parts that each present lab lacks."""
    ways = {lab: WayBack(0, 0, 5, "older", parts, tuple(keys), 3) for lab, parts in lacking.items()}
    present = {lab: Presence(1, 10, checkpoint, way_back=way) for lab, way in ways.items()}
    rule = SwitchRule("A", CUTS, 3, SWITCH_S, LOST_WAIT_S, first_commit=first_commit)
    roll = Roll(present["A"], {lab: present[lab] for lab in present if lab != "A"}, 0)
    rule.handle(0.0, roll)
    return rule.handle(SETTLE_S, roll)


def test_labs_switch_to_an_older_checkpoint_only_if_they_can_load_it_and_their_run_cannot():
    older = Saved(0, 5, "older", 1, (5,), is_return=True)
    everywhere = dict.fromkeys("ABCD", ())
    only_with_d = {"A": (1,), "B": (1,), "C": (0, 1)}
    assert going_back(only_with_d | {"D": (0,)}) == [Switch(0, older, 2)]
    assert going_back(only_with_d | {"D": (1,)}) == [Start()]
    assert going_back(only_with_d) == [Switch(WITHOUT_D, SAVED, 2)]
    assert going_back(everywhere, keys="ABX") == [Start()]
    assert going_back(everywhere, first_commit=0) == [Start()]
    assert going_back(dict.fromkeys("ABC", ()), first_commit=0) == [Switch(WITHOUT_D, older, 2)]
    assert going_back(everywhere, checkpoint=replace(SAVED, changes=1)) == [Start()]  # the run has settled it
