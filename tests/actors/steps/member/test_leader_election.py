"""Replacing a leader: immediately if it is dead, after ten heartbeats of silence otherwise."""

from __future__ import annotations

from typing import Any

import pytest

from actors.run_events.leadership import LeaderChanged
from actors.steps.consensus.leader_messages import Heartbeat
from actors.steps.consensus.messages import Accept, Accepted, BallotRejected, Decided, Prepare, Promise
from tests.actors.steps.support.builders import (
    Desk,
    decision_of,
    join_of,
    lead,
    leading,
    notes,
    plan_of,
    report_of,
    reported,
    sent,
    voters,
)

ABCD = voters(a=0, b=0, c=0, d=0)
CHANGE = decision_of(ABCD, slot=7)
"""Slot 8: ballot 0 is a's, 1 is b's, 2 is c's, 3 is d's, 4 is a's again. The heartbeat interval is one second."""


def desk_of(me: str, **changes: Any) -> Desk:
    return Desk(me, CHANGE, held=-1, stages=1, **changes)


def ballot_of(effects: list[Any]) -> int | None:
    """Of what is asked for now."""
    found = {message.ballot for _, message in sent(effects, Prepare)}
    assert len(found) <= 1
    return min(found, default=None)


def test_the_next_member_takes_over_immediately_if_the_leader_is_dead() -> None:
    desk = desk_of("b")
    effects = desk.lose("a")
    assert ballot_of(effects) == 1
    assert reported(effects, LeaderChanged) == [LeaderChanged("B", 3, 1)]


def test_a_new_leader_repeats_prepare_until_it_is_answered() -> None:
    desk = desk_of("b")
    desk.lose("a")
    assert ballot_of(desk.wait(15.0)) == 1
    assert desk.paxos.promised == 1


def test_the_first_leader_repeats_prepare_until_it_is_answered() -> None:
    assert ballot_of(desk_of("a").wait(15.0)) == 0


def test_the_second_successor_waits_two_heartbeats_for_the_first() -> None:
    desk = desk_of("c")
    assert ballot_of(desk.lose("a")) is None
    assert ballot_of(desk.wait(1.9)) is None
    assert ballot_of(desk.wait(0.1)) == 2


def test_dead_members_are_skipped() -> None:
    desk = desk_of("d")
    desk.lose("b")
    assert ballot_of(desk.lose("c")) is None, "the leader is there"
    assert reported(desk.lose("a"), LeaderChanged) == [LeaderChanged("D", 3, 3)]


def test_each_successor_has_two_heartbeats_to_take_over() -> None:
    desk = desk_of("d")
    desk.lose("a")
    assert ballot_of(desk.wait(3.9)) is None, "b for two, then c for two"
    assert ballot_of(desk.wait(0.1)) == 3


def test_after_the_first_round_of_turns_successors_wait_up_to_twice_as_long_and_not_equally() -> None:
    """b leads with ballot 5 and steps down; c owns ballot 6, and d, which owns ballot 7, waits for it."""
    waits = []
    for ballot in (5, 9, 13, 17):
        desk = desk_of("d")
        desk.hear("b", Heartbeat(8, ballot, 0, wants_reports=True, steps_down=True))
        while ballot_of(desk.wait(0.1)) is None:
            assert desk.now < 4.1
        assert desk.now > 2.0 and desk.paxos.promised == ballot + 2
        waits.append(round(desk.now, 1))
    assert len(set(waits)) > 1


def test_an_unreachable_leader_has_ten_heartbeats_as_others_may_reach_it() -> None:
    desk = desk_of("b")
    assert ballot_of(desk.lose("a", gone=False)) is None
    assert ballot_of(desk.wait(9.9)) is None
    assert ballot_of(desk.wait(0.1)) == 1


@pytest.mark.parametrize(
    "word",
    [
        Heartbeat(8, 0, 0, wants_reports=False),
        Prepare(8, 0, 2),
        plan_of(8, 0, 1, {}, ()),
        Accept(8, 0, decision_of(ABCD, slot=8)),
    ],
    ids=["heartbeat", "prepare", "plan", "propose"],
)
def test_each_message_of_the_leader_gives_it_ten_more_heartbeats(word: object) -> None:
    desk = desk_of("b")
    desk.wait(9.0)
    desk.hear("a", word)
    assert ballot_of(desk.wait(9.9)) is None
    assert ballot_of(desk.wait(0.1)) == 1


@pytest.mark.parametrize("interval_s", [0.5, 4.0])
def test_all_these_timeouts_are_multiples_of_the_heartbeat_interval(interval_s: float) -> None:
    """Ten for a leader, two for each successor, ten for one that stepped down after four."""
    desk = desk_of("c", heartbeat_s=interval_s)
    assert ballot_of(desk.wait(11.9 * interval_s)) is None
    assert ballot_of(desk.wait(0.1 * interval_s)) == 2
    desk = leading(decision_of(voters(a=0, b=0, c=0, d=1), slot=7), "bcd", heartbeat_s=interval_s)
    desk.lose("d", gone=False)
    assert notes(desk.wait(4.0 * interval_s), "resigned")
    assert ballot_of(desk.wait(13.9 * interval_s)) is None
    assert ballot_of(desk.wait(0.1 * interval_s)) == 4


def test_messages_of_other_members_give_the_leader_no_more_time() -> None:
    desk = desk_of("b")
    desk.wait(9.0)
    desk.hear("c", Heartbeat(8, 0, 0, wants_reports=False))
    desk.hear("d", Accepted(8, 0, 1))
    assert ballot_of(desk.wait(1.0)) == 1


def test_a_rejected_proposer_gives_the_leader_no_more_time() -> None:
    desk = desk_of("d")
    desk.hear("c", Prepare(8, 2, 2))
    desk.wait(9.0)
    desk.hear("b", Prepare(8, 1, 2))
    assert ballot_of(desk.wait(0.9)) is None
    assert ballot_of(desk.wait(0.1)) == 3


def test_a_leader_that_steps_down_is_replaced_immediately() -> None:
    assert ballot_of(desk_of("b").hear("a", Heartbeat(8, 0, 0, wants_reports=True, steps_down=True))) == 1
    desk = desk_of("c")
    assert ballot_of(desk.hear("a", Heartbeat(8, 0, 0, wants_reports=True, steps_down=True))) is None
    assert ballot_of(desk.wait(2.0)) == 2


def test_a_leader_that_is_back_as_another_generation_is_replaced_immediately() -> None:
    desk = desk_of("b")
    assert ballot_of(desk.hear("a", join_of("a", 0, slot=7))) is None, "the generation that is the voter"
    assert ballot_of(desk.hear("a", join_of("a", 0, slot=7, generation=2))) == 1


def test_members_that_are_back_as_another_generation_are_skipped() -> None:
    desk = desk_of("c")
    desk.hear("b", join_of("b", 0, slot=7, generation=2))
    assert ballot_of(desk.lose("a")) == 2


def test_a_member_that_promises_another_ballot_watches_its_owner() -> None:
    desk = desk_of("d")
    assert sent(desk.hear("b", Prepare(8, 1, 2)), Promise)
    assert ballot_of(desk.lose("a")) is None, "a does not lead any more"
    assert ballot_of(desk.wait(9.9)) is None
    assert ballot_of(desk.lose("c")) is None
    assert ballot_of(desk.wait(0.1)) == 3, "b was silent for ten heartbeats, and c is dead"


def test_after_a_rejection_the_owner_of_the_higher_ballot_is_watched() -> None:
    desk = desk_of("b")
    desk.lose("a")
    desk.hear("c", BallotRejected(8, 3))
    assert ballot_of(desk.wait(9.9)) is None, "d has ten heartbeats"
    assert ballot_of(desk.wait(0.1)) == 5, "4 would be a's, which is dead"


def test_a_member_that_stepped_down_does_not_lead_again_for_ten_heartbeats() -> None:
    """It resigns after four; b and c are silent for two each, d cannot be reached: then it waits for ten itself."""
    desk = leading(decision_of(voters(a=0, b=0, c=0, d=1), slot=7), "bcd")
    desk.lose("d", gone=False)
    assert notes(desk.wait(4.0), "resigned")
    assert ballot_of(desk.wait(13.9)) is None
    assert ballot_of(desk.wait(0.1)) == 4


def test_each_slot_begins_with_its_own_leader() -> None:
    desk = desk_of("b")
    desk.lose("a")
    effects = desk.hear("c", Decided(decision_of(ABCD, slot=8)))
    assert ballot_of(effects) == 0, "slot 9 is b's from the beginning"
    before = desk_of("b")
    before.wait(5.0)
    before.hear("a", Decided(decision_of(ABCD, slot=8)))
    assert ballot_of(before.wait(20.0)) == 0, "that it waited for a before is over"
    other = desk_of("c")
    other.lose("b")
    assert ballot_of(other.hear("a", Decided(decision_of(ABCD, slot=8)))) == 1, (
        "b is held dead already, so c leads slot 9 at once"
    )


def test_in_view_0_a_dead_leader_is_awaited() -> None:
    """Its only decision needs everybody."""
    first = decision_of(ABCD, slot=7, view=0)
    desk = Desk("b", first, held=-1, stages=1)
    assert ballot_of(desk.lose("a")) is None
    assert ballot_of(desk.wait(10.0)) == 1


@pytest.mark.parametrize("me", ["x", "b"])
def test_a_participant_that_is_no_voter_does_not_lead(me: str) -> None:
    desk = Desk(me, CHANGE, up="abcd", held=-1, stages=1, generation=2)
    assert ballot_of(desk.lose("a") + desk.wait(30.0)) is None


def test_the_leader_does_not_wait_for_itself() -> None:
    desk = desk_of("a")
    lead(desk, {peer: report_of() for peer in "bcd"})
    effects = desk.wait(30.0)
    assert {message.ballot for _, message in sent(effects, Heartbeat)} == {0}
    assert ballot_of(effects) is None
