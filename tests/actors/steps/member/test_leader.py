"""Leading a slot without faults: gather promises, plan, average, propose, decide."""

from __future__ import annotations

from typing import Any

import pytest

from actors.run_events.leadership import ProposalAdopted, StepPaused
from actors.steps.consensus.acceptor_state import AcceptorState, Proposal
from actors.steps.consensus.leader_messages import Heartbeat, Plan, ReadyToCommit, StartAveraging
from actors.steps.consensus.messages import Accept, Accepted, Decided, Prepare, Promise
from actors.steps.pipeline.messages import MicrobatchDone
from actors.steps.shared.effects import Committed, SaveAcceptorState
from actors.steps.shared.shard_jobs import Purpose
from tests.actors.steps.support.builders import (
    Desk,
    commit_of,
    decision_of,
    done_by,
    lead,
    leading,
    origins_in,
    prepared_of,
    report_of,
    reported,
    sent,
    voters,
)

ABC = voters(a=0, b=0, c=0)
CHANGE = decision_of(ABC)
"""Slot 6 follows on a change of view, so a, who leads it, asks what members hold."""


def done(index: int, *route: str, step_id: int = 3, loss: float = 1.0) -> MicrobatchDone:
    return done_by(index, *route, step_id=step_id, loss=loss)


def counted(desk: Desk, b: tuple[int, ...] = (0, 1), c: tuple[int, ...] = (2, 3)) -> list[Any]:
    """All microbatches come through these."""
    effects = []
    for peer, indices in (("b", b), ("c", c)):
        for index in indices:
            effects += desk.hear(peer, done(index, peer, loss=float(index)))
    return effects


def test_a_leader_asks_all_members_and_plans_when_all_reachable_ones_have_answered() -> None:
    desk = Desk("a", CHANGE, held=-1, stages=1)
    assert sent(desk.begun, Prepare) == [("b", Prepare(6, 0, 2)), ("c", Prepare(6, 0, 2))]
    assert not sent(lead(desk, {"b": report_of()}), Plan), "c has not answered, although two are a majority"
    plans = sent(lead(desk, {"c": report_of()}), Plan)
    assert [to for to, _ in plans] == ["b", "c"]
    assert plans[0][1].workers == ("b", "c")
    assert {peer: len(part) for peer, part in origins_in(plans[0][1]).items()} == {"b": 2, "c": 2}


def test_after_two_heartbeats_a_quorum_is_enough() -> None:
    desk = Desk("a", CHANGE, held=-1, stages=1, heartbeat_s=4.0)
    lead(desk, {"b": report_of()})
    assert not sent(desk.wait(7.9), Plan)
    ((_, plan), _) = sent(desk.wait(0.1), Plan)
    assert plan.workers == ("b",)


def test_without_a_quorum_prepare_is_repeated_and_the_pause_reported() -> None:
    desk = Desk("a", CHANGE, held=-1, stages=1)
    effects = desk.wait(2.0)
    assert [to for to, _ in sent(effects, Prepare)] == ["b", "c", "b", "c"]
    pause = StepPaused(3, "too few promises", "only 1 of 3 members answer")
    assert reported(effects, StepPaused) == [pause]
    assert reported(desk.wait(2.0), StepPaused) == [], "reported once"
    assert not sent(lead(desk, {"b": report_of()}), Plan), "c may answer, too"
    assert sent(desk.wait(2.0), Plan), "but is waited for no longer than before"


def test_a_promise_of_another_generation_does_not_count() -> None:
    desk = Desk("a", CHANGE, held=-1, stages=1)
    assert not sent(lead(desk, {"b": report_of(generation=2), "c": report_of()}), Plan)
    assert sent(lead(desk, {"b": report_of()}), Plan)


def test_the_loss_of_one_member_does_not_end_the_wait_for_another() -> None:
    desk = Desk("a", decision_of(voters(a=0, b=0, c=0, d=0, e=0), slot=4), held=-1, stages=1)
    lead(desk, {"b": report_of(), "c": report_of()})
    assert not sent(desk.lose("e", gone=False), Plan), "three of five have promised, and d may yet"
    assert sent(desk.lose("d", gone=False), Plan)


def test_a_member_that_is_lost_is_not_awaited() -> None:
    desk = Desk("a", CHANGE, held=-1, stages=1)
    lead(desk, {"b": report_of()})
    ((_, plan),) = sent(desk.lose("c", gone=False), Plan)
    assert plan.workers == ("b",)


@pytest.mark.parametrize(("members", "asks"), [("abc", False), ("ab", True)])
def test_after_a_commit_no_reports_are_needed_unless_a_stage_has_no_holder(members: str, asks: bool) -> None:
    """If no member of stage 1 held the average, the stage is not served: the heartbeat asks all members."""
    decision = commit_of(voters(a=0, b=0, c=1), holders=tuple(members[1:]))
    desk = Desk("a", decision, held=-1)
    assert not sent(desk.begun, Prepare)
    assert bool(sent(desk.begun, Plan)) is not asks
    ((_, beat), _) = sent(desk.wait(1.0), Heartbeat)
    assert (beat.number, beat.wants_reports, beat.steps_down) == (0 if asks else 1, asks, False)


def test_an_accepted_decision_is_proposed_again_before_anything_else() -> None:
    desk = Desk("b", CHANGE, held=-1, stages=1)
    desk.lose("a")  # so that b leads with ballot 1, and would put a out
    accepted = decision_of(ABC, slot=6, step=4)
    effects = desk.hear("c", Promise(6, 1, Proposal(0, accepted), report_of()))
    assert [message for _, message in sent(effects, Accept)] == [Accept(6, 1, accepted)]
    assert reported(effects, ProposalAdopted) == [ProposalAdopted("B", 6)]
    assert not sent(effects, Plan)


def test_averaging_begins_when_every_microbatch_is_completed() -> None:
    desk = leading(CHANGE, "bc", stages=1)
    effects = counted(desk, c=(2,))
    assert not sent(effects, StartAveraging)
    effects = desk.hear("c", done(3, "c"))
    assert [to for to, _ in sent(effects, StartAveraging)] == ["b", "c"]
    order = sent(effects, StartAveraging)[0][1]
    assert (order.slot, order.ballot, order.number, order.step) == (6, 0, 2, 3)
    assert (order.groups, order.counted) == ({0: ("b", "c")}, {"b": (0, 1), "c": (2, 3)})


@pytest.mark.parametrize("step_id", [2, 4])
def test_completed_microbatches_of_other_steps_do_not_count(step_id: int) -> None:
    desk = leading(CHANGE, "bc", stages=1)
    for index in range(4):
        assert not sent(desk.hear("b", done(index, "b", step_id=step_id)), StartAveraging)


def test_validation_is_awaited_before_the_average() -> None:
    desk = leading(CHANGE, "bc", stages=1, validate_every=1, validation_microbatches=1)
    assert not sent(counted(desk), StartAveraging)
    assert sent(desk.hear("b", done_by(0, "b", purpose=Purpose.VALIDATE, loss=2.0)), StartAveraging)


def prepared(peer: str, **changes: Any) -> ReadyToCommit:
    return prepared_of({"b": (0, 1), "c": (2, 3)}[peer], **changes)


def test_the_commit_is_proposed_when_all_are_ready_and_decided_by_a_quorum() -> None:
    """The leader accepts its own proposal, and one more of three members does."""
    desk = leading(CHANGE, "bc", stages=1, max_grad_norm=1.0)
    counted(desk)
    assert not sent(desk.hear("b", prepared("b", squares=4.0)), Accept)
    effects = desk.hear("c", prepared("c", squares=4.0))
    ((_, proposal), _) = sent(effects, Accept)
    decision = proposal.decision
    assert (decision.step, decision.averages, decision.holders) == (4, {0: "avg"}, ("b", "c"))
    assert decision.record is not None and decision.record.counted == {"B": [0, 1], "C": [2, 3]}
    assert (decision.record.loss, decision.record.grad_norm) == (1.5, 2.0)  # of 0, 1, 2 and 3
    assert decision.clip_factor == pytest.approx(0.5, rel=1e-5)
    effects = desk.hear("c", Accepted(6, 0, 1))
    assert sent(effects, Decided) == [("b", Decided(decision)), ("c", Decided(decision))]
    assert any(isinstance(effect, Committed) and effect.record == decision.record for effect in effects)
    assert not any(isinstance(effect, SaveAcceptorState) for effect in effects)
    assert desk.paxos.slot == 7 and desk.paxos.leader.peer_id == "b"


def test_one_acceptance_of_three_decides_nothing() -> None:
    desk = leading(CHANGE, "bc", stages=1)
    counted(desk)
    desk.hear("b", prepared("b"))
    effects = desk.hear("c", prepared("c"))
    effects += desk.hear("x", Accepted(6, 0, 1)) + desk.hear("c", Accepted(6, 0, 2)) + desk.hear("c", Accepted(6, 3, 1))
    assert not sent(effects, Decided) and desk.paxos.slot == 6


@pytest.mark.parametrize(
    "changes",
    [{"at": (6, 0, 1)}, {"at": (6, 3, 2)}, {"at": (5, 0, 2)}, {"squares": -1.0}],
    ids=["an earlier order", "another ballot", "another slot", "no sum of squares"],
)
def test_an_invalid_report_or_one_of_another_round_does_not_count(changes: dict[str, Any]) -> None:
    desk = leading(CHANGE, "bc", stages=1)
    counted(desk)
    desk.hear("b", prepared("b"))
    assert not sent(desk.hear("c", prepared("c", **changes)), Accept)
    assert sent(desk.hear("c", prepared("c")), Accept)


def test_participants_outside_the_round_are_not_in_the_record() -> None:
    """The commit record lists the participants that have computed the step, by name."""
    desk = leading(CHANGE, "bc", stages=1)
    counted(desk)
    desk.hear("b", prepared("b"))
    assert not desk.hear("x", prepared("c"))
    ((_, proposal), _) = sent(desk.hear("c", prepared("c")), Accept)
    record = proposal.decision.record
    assert record is not None and record.hashes.keys() == record.counted.keys() == {"B", "C"}


def test_reports_before_the_round_begins_do_not_count() -> None:
    desk = leading(CHANGE, "bc", stages=1)
    desk.hear("b", prepared("b"))
    desk.hear("c", prepared("c"))
    assert sent(counted(desk), StartAveraging)


def test_each_heartbeat_has_the_number_of_the_last_order() -> None:
    desk = leading(CHANGE, "bc", stages=1)
    assert sent(desk.wait(1.0), Heartbeat) == [
        (peer, Heartbeat(6, 0, 1, wants_reports=False, steps_down=False)) for peer in "bc"
    ]
    counted(desk)
    assert sent(desk.wait(1.0), Heartbeat)[0][1].number == 2


def test_while_voting_accept_is_repeated_instead_of_heartbeats() -> None:
    desk = leading(CHANGE, "bc", stages=1)
    counted(desk)
    desk.hear("b", prepared("b"))
    desk.hear("c", prepared("c"))
    effects = desk.wait(1.0)
    assert [to for to, _ in sent(effects, Accept)] == ["b", "c"] and not sent(effects, Heartbeat)


def test_while_a_change_of_view_is_voted_on_no_other_order_is_sent() -> None:
    desk = leading(decision_of(voters(a=0, b=0, c=0, d=0), slot=7), "bcd", stages=1)
    effects = desk.lose("d")
    assert sent(effects, Accept)
    effects = counted(desk)
    assert not sent(effects, StartAveraging) and not sent(effects, Plan)
    assert sent(desk.wait(1.0), Accept)


def test_a_leader_that_leaves_the_view_stops_leading() -> None:
    desk = leading(CHANGE, "bc", stages=1)
    desk.hear("b", Decided(decision_of(ABC[1:], slot=6, view=3)))
    assert not sent(desk.wait(3.0), Heartbeat)


def test_a_member_that_does_not_lead_sends_no_orders() -> None:
    desk = Desk("b", CHANGE, held=-1, stages=1)
    assert not sent(desk.begun, Prepare)
    assert not sent(desk.wait(5.0), Heartbeat)


def test_a_leader_that_promises_a_higher_ballot_stops_leading() -> None:
    desk = leading(CHANGE, "bc", stages=1)
    desk.hear("b", Heartbeat(6, 1, 0, wants_reports=False))
    assert not sent(counted(desk), StartAveraging) and not sent(desk.wait(3.0), Heartbeat)


def test_in_view_0_all_members_must_answer_and_the_first_decision_names_their_generations() -> None:
    first = decision_of(voters(a=0, b=0, c=0), slot=2, view=0, step=0, assignments={})
    desk = Desk("a", first, held=-1, stages=1)
    lead(desk, {"b": report_of(0, generation=4)})
    assert not sent(desk.wait(10.0), Accept), "c has not answered"
    ((_, proposal), _) = sent(lead(desk, {"c": report_of(0, generation=7)}), Accept)
    assert [(m.peer_id, m.generation) for m in proposal.decision.members] == [("a", 1), ("b", 4), ("c", 7)]
    assert (proposal.decision.view_number, proposal.decision.assignments) == (1, {"a": (0,), "b": (0,), "c": (0,)})
    desk.hear("b", Accepted(3, 0, 4))
    assert sent(desk.hear("c", Accepted(3, 0, 7)), Decided), "and all must vote"


def test_a_restarted_leader_asks_what_members_hold_also_right_after_a_commit() -> None:
    """Its earlier process may have planned this slot, so that a member has counted and taken inner steps."""
    before = decision_of(ABC, slot=4, step=2)
    desk = Desk("a", before, held=-1, vote=AcceptorState(1, 0, 5, 0, None, before), stages=1)
    effects = desk.hear("b", Decided(commit_of(ABC)))
    assert [to for to, _ in sent(effects, Prepare)] == ["b", "c"] and not sent(effects, Plan)
    assert sent(lead(desk, {"b": report_of(counted=[0]), "c": report_of()}), Plan)
