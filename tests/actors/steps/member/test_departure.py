"""Leaving: not before it is allowed, and not before the remaining members know the decision."""

from __future__ import annotations

from typing import Any

import pytest

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.membership_messages import AdmissionRequest, LeaveRequest
from actors.steps.consensus.messages import Accept, Decided, DecisionRequest
from actors.steps.member.interruption import SNAPSHOT_S
from actors.steps.rounds.phases import LeaderPhase
from actors.steps.shared import effects, events
from tests.actors.steps.support.builders import (
    Desk,
    decision_of,
    lead,
    leading,
    notes,
    plan_of,
    report_of,
    sent,
    voters,
)

ABC = voters(a=0, b=0, c=1)
CHANGE = decision_of(ABC)
WITHOUT_B = decision_of(voters(a=0, c=1), slot=6, view=3)


def leaving(me: str = "b", decision: Decision = CHANGE, **changes: Any) -> Desk:
    """A participant that has asked to leave."""
    desk = Desk(me, decision, **changes)
    desk.begun = desk.give(events.LeaveRequested("its machine is needed"))
    return desk


def gone(done: list[effects.Effect]) -> bool:
    return any(isinstance(effect, effects.Departed) for effect in done)


def test_a_member_that_wants_to_leave_repeats_it_each_heartbeat_and_keeps_working() -> None:
    desk = leading(decision_of(voters(a=0, b=0, c=0)), "bc", stages=1)
    done = desk.give(events.LeaveRequested("its machine is needed"))
    assert notes(done, "leaving") == ["A wants to leave: its machine is needed"]
    assert sent(done, LeaveRequest) == [("b", LeaveRequest(5, 1)), ("c", LeaveRequest(5, 1))]
    member = leaving()
    assert not gone(member.begun) and not sent(member.begun, AdmissionRequest)
    assert len(sent(member.wait(2.0), LeaveRequest)) == 4, "two beats, two others"
    assert not notes(member.give(events.LeaveRequested("again")), "leaving"), "said once"


def test_the_leader_may_leave_like_any_other_member() -> None:
    desk = Desk("a", decision_of(voters(a=0, b=0, c=0)), held=-1, stages=1)
    desk.hear("b", LeaveRequest(5, 1))
    promises = {peer: report_of() for peer in "bc"}
    ((_, proposal), _) = sent(lead(desk, promises), Accept)
    assert [m.peer_id for m in proposal.decision.members] == ["a", "c"]


def parting(**changes: Any) -> Desk:
    """It knows the decision that lets it go."""
    desk = leaving(**changes)
    desk.begun = desk.hear("a", Decided(WITHOUT_B))
    return desk


def test_a_leaving_participant_waits_until_all_members_know_the_decision() -> None:
    desk = parting()
    assert not gone(desk.begun)
    assert sent(desk.begun, Decided) == [("a", Decided(WITHOUT_B)), ("c", Decided(WITHOUT_B))]
    assert sent(desk.begun, DecisionRequest) == [("a", DecisionRequest(5)), ("c", DecisionRequest(5))], (
        "what came after slot 5?"
    )
    assert not sent(desk.begun, AdmissionRequest)
    assert not gone(desk.hear("a", Decided(WITHOUT_B)))
    assert gone(desk.hear("c", Decided(WITHOUT_B)))


def test_an_older_decision_does_not_confirm_the_departure() -> None:
    desk = parting()
    desk.hear("a", Decided(WITHOUT_B))
    assert not gone(desk.hear("c", Decided(CHANGE)))
    desk = parting()
    later = decision_of(voters(a=0, c=1), slot=7, view=3, step=4)
    assert not gone(desk.hear("c", Decided(later)))
    assert gone(desk.hear("a", Decided(later)))


def test_a_leaving_participant_asks_unconfirmed_members_each_heartbeat() -> None:
    desk = parting()
    done = desk.wait(1.0)
    assert [to for to, _ in sent(done, DecisionRequest)] == ["a", "c"]
    assert not sent(done, LeaveRequest), "it is let go already"
    desk.hear("a", Decided(WITHOUT_B))
    assert [to for to, _ in sent(desk.wait(2.0), DecisionRequest)] == ["c", "c"]


def test_once_one_member_has_confirmed_the_others_are_awaited_for_four_heartbeats() -> None:
    for beat_s in (1.0, 0.5):
        desk = parting(heartbeat_s=beat_s)
        desk.hear("a", Decided(WITHOUT_B))
        assert not gone(desk.wait(3.9 * beat_s))
        assert gone(desk.wait(0.1 * beat_s))


def test_without_any_confirmation_a_participant_leaves_after_the_shortest_timeout() -> None:
    """Ten seconds: all others may be gone for good."""
    desk = parting()
    assert not gone(desk.wait(9.9))
    assert gone(desk.wait(0.1))


def test_unreachable_members_need_not_confirm() -> None:
    desk = parting(up="a")
    assert sent(desk.begun, DecisionRequest) == [("a", DecisionRequest(5))]
    assert gone(desk.hear("a", Decided(WITHOUT_B)))


def test_a_participant_that_has_left_does_nothing_more() -> None:
    desk = parting()
    desk.hear("a", Decided(WITHOUT_B))
    desk.hear("c", Decided(WITHOUT_B))
    assert desk.core.next_deadline() is None
    later = decision_of(voters(a=0, c=1), slot=8, view=3, step=4)
    assert not gone(desk.hear("c", Decided(later))), "said once"
    assert desk.core.next_deadline() is None


def test_the_last_replica_of_a_stage_does_not_leave_even_without_a_vote() -> None:
    """It is the only replica of stage 1: it asks for a vote again, and leaves when there is another replica."""
    desk = leaving("c")
    done = desk.hear("a", Decided(decision_of(ABC[:2], slot=6, view=3, assignments=CHANGE.assignments)))
    assert not gone(done) and sent(done, AdmissionRequest)
    log = {**CHANGE.assignments, "x": (1,)}
    done = desk.hear("a", Decided(decision_of(voters(a=0, b=0, x=1), slot=7, view=4, assignments=log)))
    assert not sent(done, AdmissionRequest)
    assert gone(desk.hear("b", Decided(desk.core.context.decision)) + desk.wait(4.0))


def test_a_readmitted_participant_stays_until_another_decision_lets_it_leave() -> None:
    desk = parting()
    desk.hear("a", Decided(WITHOUT_B))
    desk.hear("a", Decided(decision_of(ABC, slot=7, view=4)))
    assert not gone(desk.wait(30.0))
    after = decision_of(voters(a=0, c=1), slot=8, view=5)
    assert not gone(desk.hear("a", Decided(after)) + desk.hear("c", Decided(after))), "a has to say it once more"
    assert gone(desk.hear("a", Decided(after)))


def test_a_participant_without_vote_and_decisions_leaves_at_once() -> None:
    desk = Desk("x", None, held=-1)
    assert gone(desk.give(events.LeaveRequested("never mind")))


def test_a_leaving_participant_without_a_vote_asks_for_none() -> None:
    desk = Desk("x", CHANGE, up="abc", held=-1, stage=0)
    done = desk.give(events.LeaveRequested("never mind"))
    assert not gone(done) and not sent(done + desk.wait(9.0), AdmissionRequest)
    assert gone(desk.wait(1.0)), "no member has confirmed the decision: it waits for one minimum timeout"


@pytest.mark.parametrize(("log", "stage"), [((0,), None), ((0, 1), 1), ((1, 0), None)], ids=str)
def test_the_newest_assignment_in_the_log_names_the_stage(log: tuple[int, ...], stage: int | None) -> None:
    desk = Desk("b", CHANGE)
    done = desk.hear("a", Decided(decision_of(ABC, slot=6, assignments={**CHANGE.assignments, "b": log})))
    assert [effect.stage for effect in done if isinstance(effect, effects.ServeStage)] == (
        [] if stage is None else [stage]
    )
    assert desk.core.context.me.stage == (0 if stage is None else stage)


def test_a_plan_does_not_make_a_participant_leave() -> None:
    desk = leaving()
    assert not gone(desk.hear("a", plan_of(6, 0, 1, {}, ("a", "b", "c"))))


def test_a_leader_that_the_next_leader_lets_go_proposes_nothing_more() -> None:
    """Another member leads the slot and removes it from the view, while it is still planning."""
    desk = leading(decision_of(voters(a=0, b=0, c=0, d=0), slot=7), "bcd", stages=1)
    desk.give(events.LeaveRequested("its machine is needed"))
    desk.hear("b", Decided(decision_of(voters(b=0, c=0, d=0), slot=8, view=3)))
    assert desk.core.leader_phase is LeaderPhase.IDLE
    assert not sent(desk.lose("c"), Accept)


@pytest.mark.parametrize("is_written", [True, False])
def test_a_member_that_switches_off_waits_for_its_snapshot_but_not_for_ever(is_written: bool) -> None:
    desk = leaving(up="", hosted=True, host_may_stop=True)
    assert not gone(desk.begun + desk.wait(SNAPSHOT_S / 2))
    if is_written:
        desk.give(events.SnapshotsListed(frozenset({(0, 3)})))
    assert gone(desk.wait(1.0)) == is_written
    assert is_written or gone(desk.wait(SNAPSHOT_S / 2))
