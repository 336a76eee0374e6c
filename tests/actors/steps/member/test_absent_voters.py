"""A voter that is neither reachable nor declared dead has six times the shortest timeout, here 60 s."""

from __future__ import annotations

from actors.steps.consensus.messages import Decided
from actors.steps.shared import effects, events
from tests.actors.steps.support.builders import Desk, decision_of, voters

ABC = voters(a=0, b=0, c=1)


def absent(done: list[effects.Effect]) -> list[tuple[str, float]]:
    return [(one.peer, one.seconds) for one in done if isinstance(one, effects.PeerAbsent)]


def test_the_mesh_is_asked_about_an_absent_voter_every_minute_until_it_is_declared_dead() -> None:
    desk = Desk("b", decision_of(ABC), up="a")
    assert not absent(desk.wait(59.0))
    assert absent(desk.wait(1.0)) == [("c", 60.0)]
    assert absent(desk.wait(60.0)) == [("c", 60.0)]
    desk.lose("c")
    assert not absent(desk.wait(120.0))


def test_decisions_do_not_give_it_more_time() -> None:
    desk = Desk("b", decision_of(ABC), up="a")
    desk.wait(50.0)
    desk.hear("a", Decided(decision_of(ABC, slot=6)))
    assert desk.paxos.slot == 7
    assert absent(desk.wait(10.0)) == [("c", 60.0)]


def test_the_time_begins_again_after_the_voter_was_reachable() -> None:
    desk = Desk("b", decision_of(ABC), up="a")
    desk.wait(50.0)
    desk.give(events.PeerUp("c"))
    desk.lose("c", gone=False)
    assert not absent(desk.wait(59.0))
    assert absent(desk.wait(1.0)) == [("c", 60.0)]


def test_participants_without_a_vote_and_founders_that_are_late_are_not_asked_about() -> None:
    desk = Desk("b", decision_of(ABC), up="acx")
    desk.lose("x", gone=False)
    assert not absent(desk.wait(120.0))
    assert not absent(Desk("b", decision_of(ABC, slot=0, step=0, view=0), up="a").wait(120.0))
