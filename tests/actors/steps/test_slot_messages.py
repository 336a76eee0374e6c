"""Messages about a slot: those of this one count, those of earlier ones are answered, those of later ones are kept."""

from __future__ import annotations

from typing import Any

import pytest

from actors.migrations.levels import LevelOrder
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.leader_messages import Heartbeat, ReportUpdate, ResendOrder
from actors.steps.consensus.membership_messages import LeaveRequest, StateAttestation
from actors.steps.consensus.messages import Accept, Accepted, BallotRejected, Decided, DecisionRequest, Prepare, Promise
from actors.steps.shared import events
from tests.actors.steps.support.builders import (
    Desk,
    commit_of,
    decision_of,
    enlist_of,
    join_of,
    leading,
    notes,
    prepared_of,
    report_of,
    sent,
    voters,
)

ABC = voters(a=0, b=0, c=0)
LOG = {"a": (0,), "b": (0,), "c": (0,), "x": (1, 0)}
CHANGE = decision_of(ABC, assignments=LOG, rollbacks=((9, 3),), tickets={"t": "y"})
"""Slot 6 is to be decided, in step 3 of timeline 1; ballot 0 is a's, 1 is b's, 2 is c's."""


def desk_of(me: str = "b", **changes: Any) -> Desk:
    return Desk(me, CHANGE, **{"stages": 1, **changes})


# Other slots


@pytest.mark.parametrize(
    "message",
    [
        Prepare(5, 2, 2),
        Accept(5, 2, CHANGE),
        Heartbeat(4, 2, 0, wants_reports=False),
        ReportUpdate(5, 2, report_of()),
        ResendOrder(5, 0),
    ],
    ids=["lead", "propose", "beat", "holding", "again"],
)
def test_the_sender_of_a_message_about_a_decided_slot_gets_the_newest_decision(message: object) -> None:
    effects = desk_of().hear("c", message)
    assert sent(effects, Decided) == [("c", Decided(CHANGE))]
    assert not sent(effects, Promise) and not sent(effects, Accepted)


@pytest.mark.parametrize(
    "message",
    [Accepted(5, 0, 1), Promise(5, 0, None, report_of()), prepared_of(at=(5, 0, 1)), BallotRejected(5, 2)],
    ids=["accepted", "promise", "prepared", "refused"],
)
def test_late_answers_about_a_decided_slot_get_no_reply(message: object) -> None:
    assert desk_of("a").hear("c", message) == []


def test_messages_about_a_later_slot_wait_and_its_leader_is_asked_for_decisions() -> None:
    desk = desk_of("a")
    lead = Prepare(7, 1, 2)  # slot 7: ballot 1 is c's
    assert sent(desk.hear("c", lead), DecisionRequest) == [("c", DecisionRequest(5))]
    assert sent(desk.hear("c", Heartbeat(7, 1, 0, wants_reports=False)), DecisionRequest) == [("c", DecisionRequest(5))]
    assert desk.hear("b", ReportUpdate(7, 1, report_of())) == [], "who does not lead need not be asked"
    effects = desk.hear("b", Decided(decision_of(ABC, slot=6, assignments=LOG, rollbacks=((9, 3),))))
    assert [(to, message.ballot) for to, message in sent(effects, Promise)] == [("c", 1)]


@pytest.mark.parametrize(("slot", "told"), [(4, True), (5, False), (6, False)])
def test_a_request_for_decisions_is_answered_if_there_is_a_newer_one(slot: int, told: bool) -> None:
    assert bool(sent(desk_of().hear("x", DecisionRequest(slot)), Decided)) is told


@pytest.mark.parametrize("message", [join_of("x", 0, slot=4), enlist_of("x", slot=4), LeaveRequest(4, 1)])
def test_a_request_from_an_earlier_slot_counts_and_its_sender_gets_the_decision(
    message: object,
) -> None:
    assert sent(desk_of().hear("x", message), Decided) == [("x", Decided(CHANGE))]


# Proposals


def proposal(**changes: Any) -> Decision:
    values: dict[str, Any] = {"assignments": LOG, "rollbacks": ((9, 3),), "tickets": {"t": "y"}, **changes}
    if changes.get("step") == 4:
        return commit_of(ABC, slot=6, averages={0: "x"}, **values)
    return decision_of(ABC, slot=6, **values)


@pytest.mark.parametrize("step", [3, 4])
def test_a_valid_proposal_gets_a_vote(step: int) -> None:
    effects = desk_of().hear("a", Accept(6, 0, proposal(step=step)))
    assert sent(effects, Accepted) == [("a", Accepted(6, 0, 1))]


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"step": 5}, "step 5 cannot follow on step 3"),
        ({"step": 2}, "step 2 cannot follow on step 3"),
        ({"rollbacks": ()}, "earlier rollbacks are missing"),
        ({"rollbacks": ((9, 3), (3, 2))}, "its last rollback is not from step 3 to commit 3"),
        ({"assignments": {**LOG, "x": (0,)}}, "the assignments of peer x would be forgotten"),
        ({"tickets": {"t": "x"}}, "ticket t would be used again"),
        ({"assignments": {**LOG, "x": (1, 0, 1)}}, "more of the model than one may"),
    ],
    ids=[
        "skips a step",
        "goes back",
        "forgets returns",
        "a wrong return",
        "forgets assignments",
        "uses a ticket again",
        "beyond the share",
    ],
)
def test_a_proposal_that_breaks_the_rules_gets_no_vote_and_no_promise(changes: dict[str, Any], why: str) -> None:
    desk = desk_of(stages=2, max_share=0.4)
    effects = desk.hear("a", Accept(6, 0, proposal(**changes)))
    assert not sent(effects, Accepted) and not desk.paxos.has_promised
    (said,) = notes(effects, "refused")
    assert said.startswith("a proposal of A (stage 0) is refused: ") and why in said


def test_a_proposal_without_the_right_ballot_gets_no_vote() -> None:
    effects = desk_of().hear("c", Accept(6, 0, proposal()))
    assert not sent(effects, Accepted) and not sent(effects, BallotRejected)


def test_a_lower_ballot_is_rejected_with_the_promised_one() -> None:
    desk = desk_of()
    desk.hear("c", Prepare(6, 2, 2))
    assert sent(desk.hear("a", Accept(6, 0, proposal())), BallotRejected) == [("a", BallotRejected(6, 2))]
    assert sent(desk.hear("a", Prepare(6, 0, 2)), BallotRejected) == [("a", BallotRejected(6, 2))]


@pytest.mark.parametrize(
    ("level", "order", "passes"),
    [
        (10, None, True),
        (16, None, True),
        (16, LevelOrder(16, signature=bytes(64)), True),
        (18, None, False),
        (16, LevelOrder(15), False),
        (16, LevelOrder(16, signature=bytes(1 << 16)), False),
    ],
)
def test_a_proposal_from_before_an_upgrade_passes_with_any_level_that_a_release_has_had(
    level: int, order: LevelOrder | None, passes: bool
) -> None:
    effects = desk_of().hear("a", Accept(6, 0, proposal(level=level, level_order=order)))
    assert bool(sent(effects, Accepted)) == passes


# Orders, and others


def test_orders_of_members_that_do_not_lead_are_ignored() -> None:
    desk = desk_of()
    desk.hear("c", Prepare(6, 2, 2))
    for sender, ballot in (("a", 0), ("c", 1)):
        assert desk.hear(sender, Heartbeat(6, ballot, 5, wants_reports=True)) == []
    assert sent(desk.hear("c", Heartbeat(6, 2, 5, wants_reports=False)), ResendOrder) == [("c", ResendOrder(6, 2))]


def test_after_the_end_no_promise_is_given_and_all_get_the_closing_decision() -> None:
    desk = Desk("b", commit_of(ABC, step=100, finished=True), stages=1)
    assert desk.core.finished
    assert desk.hear("c", Prepare(6, 2, 2)) == []
    assert [to for to, _ in sent(desk.hear("x", join_of("x", 0, slot=4)), Decided)] == ["x"]
    assert [to for to, _ in sent(desk.hear("c", Heartbeat(4, 0, 0, wants_reports=False)), Decided)] == ["c"]


def test_the_newest_generation_of_a_joiner_counts() -> None:
    """Whose vote is lost: of two that are left of three no more than one may be lost."""
    desk = desk_of("a")
    effects = desk.hear("b", join_of("b", 0, generation=2)) + desk.hear("c", join_of("c", 0, generation=3))
    assert "1 of 3 participants are here, and 2 must agree" in notes(effects, "paused")[0]
    desk.hear("b", join_of("b", 0, generation=1))
    assert desk.core.context.peers.generations == {"b": 2, "c": 3}, "a late word of an earlier process changes nothing"


def test_attestations_and_requests_reach_the_leader() -> None:
    decision = decision_of(ABC, assignments={**LOG, "x": (0,)})
    desk = leading(decision, "bc", stages=1)
    desk.give(events.PeerUp("x"))
    desk.hear("x", join_of("x", 0))
    ((_, first), _) = sent(desk.hear("b", StateAttestation(6, 0, "x", 1, 3)), Accept)
    assert first.decision.view.member("x") is not None
