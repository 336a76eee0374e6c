"""Reports of a participant: what it holds, that it wants a vote or a stage, and which joiners it attests."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.leader_messages import Heartbeat, ReportUpdate
from actors.steps.consensus.membership_messages import (
    Abort,
    AdmissionRequest,
    RequestDenied,
    StageRequest,
    StateAttestation,
)
from actors.steps.consensus.messages import Decided, DecisionRequest, Prepare, Promise
from actors.steps.recovery.transfer_messages import StateMismatch
from actors.steps.shared import effects, events
from tests.actors.steps.support.builders import CONFIG, Desk, decision_of, join_of, notes, plan_of, sent, voters

ABC = voters(a=0, b=0, c=1)
LOG = {"a": (0,), "b": (0,), "c": (1,), "x": (0,)}
CHANGE = decision_of(ABC, assignments=LOG)
"""Slot 6 is a's; b reports."""


def report_in(desk: Desk) -> MemberReport:
    """The report in its promise to a, which wants to lead."""
    ((_, promise),) = sent(desk.hear("a", Prepare(6, 0, 2)), Promise)
    return promise.report


def test_a_member_reports_what_it_holds() -> None:
    desk = Desk("b", CHANGE)
    assert report_in(desk) == MemberReport(1, 3, {}, 0.0, True, CONFIG, 0, (), "p")


def test_a_report_lists_counted_microbatches_unreachable_members_and_the_routes_of_the_newest_plan() -> None:
    """One stage of three replicas: b originates and counts 1, and has followed order 4; c cannot be reached."""
    desk = Desk("b", decision_of(voters(a=0, b=0, c=0)), stages=1, works=True, max_in_flight=1)
    desk.lose("c", gone=False)
    plan = plan_of(6, 0, 4, {"b": (1,), "a": (2,)}, ("a", "b"))
    desk.hear("a", plan)
    report = report_in(desk)
    assert report.counted == {1: 1.0}
    assert (report.last_order, report.unreachable, report.tokens_per_s) == (4, ("c",), 100.0), "a second for each"
    assert (report.last_plan, report.routes) == ((6, 0, 4), plan.routes)


def test_an_order_of_another_ballot_was_not_followed() -> None:
    desk = Desk("b", CHANGE)
    desk.hear("a", plan_of(6, 0, 4, {}, ("a", "b")))
    assert report_in(desk).last_order == 4
    desk.hear("c", Prepare(6, 2, 2))
    ((_, told),) = sent(desk.hear("c", Heartbeat(6, 2, 0, wants_reports=True)), ReportUpdate)
    assert (told.ballot, told.report.last_order) == (2, -1)


def test_a_member_that_is_behind_reports_its_commit_and_nothing_counted() -> None:
    desk = Desk("b", CHANGE, held=2)
    report = report_in(desk)
    assert (report.commit, report.counted) == (2, {})
    none = report_in(Desk("b", CHANGE, held=-1))
    assert (none.commit, none.parameter_hash, none.data_ok) == (-1, "", False)
    lost = Desk("b", CHANGE)
    lost.give(events.ShardsLost("killed"))
    assert (report_in(lost).commit, report_in(lost).parameter_hash) == (-1, "")
    assert report_in(Desk("b", decision_of(ABC, step=0))).parameter_hash == "p", "of commit 0, too"


def test_a_report_lists_snapshots_and_unusable_checkpoints() -> None:
    desk = Desk("b", CHANGE, held=2)
    desk.give(events.SnapshotsListed(frozenset({(0, 2), (0, 1), (1, 1)})))
    desk.core.context.saved.newest_checkpoint = (0, 2)
    for commit in range(20):
        desk.give(events.CheckpointUnusable(0, commit, "damaged"))
    report = report_in(desk)
    assert (report.snapshots, report.newest_checkpoint, report.timeline, report.restoring) == ((1, 2), (0, 2), 0, False)
    assert list(report.unusable_checkpoints) == [f"0/{commit}" for commit in range(4, 20)], "the newest sixteen"
    assert not report.spare and report_in(Desk("b", CHANGE, spare=True)).spare


# Telling


def test_changes_are_reported_to_the_leader() -> None:
    desk = Desk("b", CHANGE)
    ((to, message),) = sent(desk.lose("c", gone=False), ReportUpdate)
    assert (to, message.slot, message.ballot, message.report.unreachable) == ("a", 6, 0, ("c",))
    ((to, message),) = sent(desk.give(events.ShardsLost("killed")), ReportUpdate)
    assert (to, message.report.commit) == ("a", -1)


def test_a_leader_that_asks_or_is_wrong_gets_a_report() -> None:
    desk = Desk("b", CHANGE)
    assert [to for to, _ in sent(desk.hear("a", Heartbeat(6, 0, 0, wants_reports=True)), ReportUpdate)] == ["a"]
    assert sent(desk.hear("a", plan_of(6, 0, 1, {}, ("a", "c"))), ReportUpdate), "b could work, too"
    assert not sent(desk.hear("a", plan_of(6, 0, 2, {}, ("a", "b", "c"))), ReportUpdate)


# Asking


def outsider(decision: Decision = CHANGE, **changes: Any) -> Desk:
    """x has no vote; all members can be reached."""
    return Desk("x", decision, up="abc", **{"stage": 0, **changes})


def test_a_participant_without_a_vote_asks_for_one_each_heartbeat() -> None:
    desk = outsider()
    joins = sent(desk.begun, AdmissionRequest)
    assert [to for to, _ in joins] == ["a", "b", "c"]
    assert (joins[0][1].slot, joins[0][1].name, joins[0][1].stage) == (5, "X", 0)
    assert (joins[0][1].report.commit, joins[0][1].report.parameter_hash) == (3, "p")
    assert len(sent(desk.wait(2.0), AdmissionRequest)) == 6


def test_a_participant_stops_asking_once_it_votes_or_the_run_is_over() -> None:
    desk = outsider()
    inside = decision_of(voters(a=0, b=0, c=1, x=0), slot=6, view=3, assignments=LOG)
    assert not sent(desk.hear("a", Decided(inside)), AdmissionRequest)
    assert not sent(desk.wait(5.0), AdmissionRequest)
    over = outsider()
    over.hear("a", Decided(decision_of(ABC, slot=6, finished=True, assignments=LOG)))
    assert not sent(over.wait(5.0), AdmissionRequest)


def test_a_participant_without_a_stage_asks_for_one_and_names_its_memory() -> None:
    log = {peer: stages for peer, stages in LOG.items() if peer != "x"}
    desk = outsider(decision_of(ABC, assignments=log), stage=1, held=-1, spare=True)
    desk.core.context.process.memory = 500
    effects = desk.wait(1.0)
    assert sent(effects, StageRequest) == [(to, StageRequest(5, 1, "X", 1, 500, CONFIG, spare=True)) for to in "abc"]
    assert not sent(effects, AdmissionRequest)


def test_a_stage_is_requested_in_the_first_step_too() -> None:
    desk = outsider(decision_of(ABC, step=0), held=-1)
    assert sent(desk.begun, StageRequest) and not sent(desk.begun, AdmissionRequest)


def test_a_participant_that_knows_no_decision_asks_for_one() -> None:
    desk = Desk("x", None, up="abc", held=-1)
    assert {to for to, _ in sent(desk.wait(1.0), DecisionRequest)} == {"a", "b", "c"}
    assert not sent(desk.wait(1.0), StageRequest)


def test_each_reason_for_a_denial_is_reported_once() -> None:
    desk = outsider()
    assert notes(desk.hear("a", RequestDenied("no stage fits")), "denied") == ["A (stage 0) says: no stage fits"]
    assert notes(desk.hear("b", RequestDenied("no stage fits")), "denied") == []
    assert notes(desk.hear("b", RequestDenied("too large")), "denied") == ["B (stage 0) says: too large"]


def test_a_participant_that_can_never_get_a_stage_gives_up_and_the_run_goes_on() -> None:
    used = "another participant has used this ticket"
    done = outsider(decision_of(ABC), held=-1, stage=-1).hear("a", RequestDenied(used, final=True))
    assert [one.reason for one in done if isinstance(one, effects.Failed)] == [used]
    assert not sent(done, Abort)


# Vouching


def asked(desk: Desk, **changes: Any) -> list[Any]:
    values: dict[str, Any] = {"stage": 0, **changes}
    return desk.hear("x", join_of("x", values.pop("stage"), **values))


def member(**changes: Any) -> Desk:
    desk = Desk("b", CHANGE, **changes)
    desk.give(events.PeerUp("x"))
    return desk


def test_a_replica_attests_a_joiner_with_the_same_parameters() -> None:
    assert sent(asked(member(), generation=4), StateAttestation) == [("a", StateAttestation(6, 0, "x", 4, 3))]


def test_a_joiner_with_other_parameters_is_told() -> None:
    desk = member()
    desk.core.context.held.parameter_hash = "q"
    effects = asked(desk)
    assert sent(effects, StateMismatch) == [("x", StateMismatch(3, "p"))] and not sent(effects, StateAttestation)


@pytest.mark.parametrize("changes", [{"held": 2}, {"stage": 1}, {"held": 4}], ids=["behind", "another stage", "ahead"])
def test_joiners_of_another_commit_or_stage_are_not_compared(changes: dict[str, Any]) -> None:
    effects = asked(member(), **changes)
    assert not sent(effects, StateAttestation) and not sent(effects, StateMismatch)


def test_a_replica_without_the_commit_or_a_vote_does_not_attest() -> None:
    assert not sent(asked(member(held=2)), StateAttestation)
    assert not sent(asked(member(held=2), held=2), StateAttestation), "not even for commit 2"
    assert not sent(asked(member(generation=2)), StateAttestation)
    assert not sent(asked(Desk("c", CHANGE)), StateAttestation)


def test_a_joiner_that_is_ahead_is_compared_when_its_commit_is_held_here() -> None:
    desk = member()
    asked(desk, held=4)
    desk.core.context.held.commit = 4
    effects = desk.hear("a", Decided(decision_of(ABC, slot=7, step=4, assignments=LOG)))
    assert sent(effects, StateAttestation) == [("c", StateAttestation(8, 0, "x", 1, 4))], "to the leader of slot 8"


def test_a_replica_that_moves_to_another_stage_compares_no_joiner_of_the_former_one() -> None:
    """Else the joiner would drop the right parameters."""
    desk = member()
    asked(desk, held=4)
    moved = {**LOG, "b": (0, 1)}
    desk.hear("a", Decided(decision_of(voters(a=0, c=1), slot=6, view=3, assignments=moved)))
    desk.core.context.held.commit, desk.core.context.held.parameter_hash = 4, "of stage 1"
    done = desk.hear("a", Decided(decision_of(voters(a=0, b=1, c=1), slot=7, step=4, view=4, assignments=moved)))
    assert desk.core.is_voter and not sent(done, StateMismatch)


def test_snapshots_of_an_earlier_stage_are_never_offered_for_the_next_one() -> None:
    """Else a leader may return the run to a commit that no participant holds."""
    desk = Desk("b", CHANGE)
    desk.give(events.SnapshotsListed(frozenset({(0, 2), (0, 3)})))
    assert report_in(desk).snapshots == (2, 3)
    after = decision_of(voters(a=0, c=1), slot=6, view=3)
    done = desk.hear("a", Decided(replace(after, assignments={**after.assignments, "b": (0, 1)})))
    asked = [message for _, message in sent(done, AdmissionRequest)]
    assert asked and {(message.stage, message.report.snapshots) for message in asked} == {(1, ())}


def test_a_participant_that_lost_its_shards_does_not_report_that_it_restores_a_snapshot() -> None:
    desk = Desk("b", decision_of(voters(a=0, b=0, c=0), step=2), held=0, stages=1)
    desk.give(events.SnapshotsListed(frozenset({(0, 2)})))
    assert report_in(desk).restoring
    ((_, told),) = sent(desk.give(events.ShardsLost("its process died")), ReportUpdate)
    assert not told.report.restoring
