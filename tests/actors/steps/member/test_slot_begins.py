"""A slot begins: a member leads or follows, and reports if it is behind; others ask for a vote."""

from __future__ import annotations

from typing import Any

import pytest

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.leader_messages import Heartbeat, Plan, ReadyToCommit, ReportUpdate, StartAveraging
from actors.steps.consensus.membership_messages import AdmissionRequest
from actors.steps.consensus.messages import Decided, Prepare
from actors.steps.shared import effects, events
from tests.actors.steps.support.builders import Desk, commit_of, decision_of, notes, plan_of, sent, voters

ABC = voters(a=0, b=0, c=0)


def averaged(applies: bool = True) -> tuple[Desk, str]:
    """c alone averages the step, and has prepared; returns the hash of its average."""
    desk = Desk("c", decision_of(ABC), stages=1, num_microbatches=1, works=True)
    desk.applies = applies
    desk.hear("a", plan_of(6, 0, 1, {"c": (0,)}, ("c",)))
    done = desk.hear("a", StartAveraging(6, 0, 2, 3, {0: ("c",)}, {"c": (0,)}))
    ((to, prepared),) = sent(done, ReadyToCommit)
    assert (to, prepared.counted, prepared.number) == ("a", (0,), 2)
    return desk, prepared.average_hash


def commit(average: str, **changes: Any) -> Decision:
    return commit_of(ABC, **{"slot": 6, "step": 4, "averages": {0: average}, "holders": ("c",), **changes})


def test_a_replica_with_the_decided_average_applies_it_with_the_decided_factor() -> None:
    desk, average = averaged()
    done = desk.hear("b", Decided(commit(average, clip_factor=0.25)))
    (update,) = [effect for effect in done if isinstance(effect, effects.ApplyUpdate)]
    assert (update.step, update.clip_factor) == (3, 0.25)
    assert not sent(done, ReportUpdate)
    assert desk.core.commit == 4


def test_while_an_update_is_applied_no_report_says_that_it_is_missing() -> None:
    desk, average = averaged(applies=False)
    done = desk.hear("b", Decided(commit(average)))
    assert not sent(done, ReportUpdate)
    assert desk.core.commit == 3


def test_another_average_is_not_applied_and_the_replica_reports_that_it_is_behind() -> None:
    desk, _ = averaged()
    done = desk.hear("a", Decided(commit("another")))
    assert not [effect for effect in done if isinstance(effect, effects.ApplyUpdate)]
    assert [effect for effect in done if isinstance(effect, effects.Discard)], "what was counted is over"
    ((to, message),) = sent(done, ReportUpdate)
    assert (to, message.slot, message.report.commit) == ("b", 7, 3)


def test_a_member_that_holds_the_step_and_reaches_all_reports_nothing() -> None:
    assert not sent(Desk("c", commit_of(ABC), stages=1).begun, ReportUpdate)
    cut_off = sent(Desk("c", commit_of(ABC), up="a", stages=1).begun, ReportUpdate)
    assert [(to, message.report.unreachable) for to, message in cut_off] == [("a", ("b",))]


def test_orders_of_the_last_slot_do_not_count() -> None:
    """Order 1 of slot 7 counts although that of slot 6 had a higher number."""
    desk = Desk("c", decision_of(ABC), stages=1)
    desk.hear("a", plan_of(6, 0, 9, {}, ("a", "b", "c")))
    desk.hear("a", Decided(decision_of(ABC, slot=6)))
    assert desk.core.context.plan.last_order == (7, 0, 0)
    desk.hear("b", plan_of(7, 0, 1, {}, ("a", "b", "c")))
    assert desk.core.context.plan.last_order == (7, 0, 1)


def test_an_early_message_is_handled_when_its_slot_begins() -> None:
    desk = Desk("c", decision_of(ABC), held=2, stages=1)
    desk.hear("b", plan_of(7, 0, 1, {"c": (0,)}, ("a", "b")))
    assert desk.core.context.plan.last_plan == (0, 0, 0)
    done = desk.hear("a", Decided(decision_of(ABC, slot=6)))
    assert desk.core.context.plan.last_plan == (7, 0, 1)
    assert sent(done, ReportUpdate)


def test_a_removed_member_asks_for_a_vote_and_watches_no_leader() -> None:
    desk = Desk("c", decision_of(ABC), stages=1)
    done = desk.hear("a", Decided(decision_of(ABC[:2], slot=6, view=3, assignments={m.peer_id: (0,) for m in ABC})))
    assert {to for to, _ in sent(done, AdmissionRequest)} == {"a", "b"}
    assert not sent(desk.wait(20.0), Prepare)


def test_an_admitted_participant_stops_asking_and_watches_the_leader() -> None:
    log = {m.peer_id: (0,) for m in ABC}
    desk = Desk("c", decision_of(ABC[:2], assignments=log), up="ab", stage=0, stages=1)
    desk.hear("a", Decided(decision_of(ABC, slot=6, view=3)))
    assert not sent(desk.wait(9.9), AdmissionRequest)
    assert sent(desk.wait(0.1), Prepare), "b, who leads slot 7, was silent for ten beats, so c is next"


@pytest.mark.parametrize(("slot", "leads"), [(5, "a"), (6, "b"), (7, "c")])
def test_each_slot_is_led_by_the_owner_of_its_ballot_0(slot: int, leads: str) -> None:
    for me in "abc":
        desk = Desk(me, commit_of(ABC, slot=slot), stages=1)
        assert bool(sent(desk.begun, Plan)) is (me == leads)
        assert bool(sent(desk.wait(1.0), Heartbeat)) is (me == leads)


def test_a_lost_quorum_is_reported_as_soon_as_the_slot_begins() -> None:
    desk = Desk("c", decision_of(ABC), up="", stages=1)
    assert "1 of 3 participants are here" in notes(desk.begun, "paused")[0]


def test_at_the_end_of_the_run_no_timer_is_running() -> None:
    desk = Desk("a", decision_of(ABC), held=-1, stages=1)
    done = desk.hear("b", Decided(decision_of(ABC, slot=6, finished=True)))
    assert [effect for effect in done if isinstance(effect, effects.Finished)]
    assert desk.core.next_deadline() is None and desk.core.finished
    assert desk.give(events.PeerUp("x")) == []
