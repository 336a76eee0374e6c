"""Taking decisions: which are taken, and what each changes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from actors.run_events.planning import ViewChanged
from actors.steps.consensus.commit_record import LocalSteps, StepProfile
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.leader_messages import AveragingStalled, StartAveraging
from actors.steps.consensus.messages import Accept, Accepted, Decided, Prepare, Promise
from actors.steps.consensus.planned_route import RouteTable
from actors.steps.recovery.chunking import ChunksInMemory
from actors.steps.recovery.transfer_messages import StateOffer, StateRequest
from actors.steps.shared import effects, events
from actors.steps.shared.shard_jobs import Purpose
from tests.actors.steps.support.builders import (
    Desk,
    commit_of,
    commit_record,
    decision_of,
    notes,
    plan_of,
    report_of,
    sent,
    voters,
)

ABC = voters(a=0, b=0, c=1)
CHANGE = decision_of(ABC, rollbacks=((9, 3),))
"""Slot 6 is to be decided, in step 3 of timeline 1."""


def desk_of(me: str = "b", decision: Decision = CHANGE, **changes: Any) -> Desk:
    return Desk(me, decision, **changes)


def kinds(done: list[effects.Effect], *of: type) -> list[effects.Effect]:
    return [effect for effect in done if isinstance(effect, of)]


def next_commit(**changes: Any) -> Decision:
    return commit_of(ABC, **{"slot": 6, "step": 4, "rollbacks": ((9, 3),), **changes})


@pytest.mark.parametrize(
    ("decision", "taken"),
    [
        (next_commit(), True),
        (next_commit(slot=9, step=7), True),
        (next_commit(slot=5), False),
        (next_commit(step=2), False),
        (next_commit(rollbacks=()), False),
        (next_commit(step=2, rollbacks=((9, 3), (3, 2))), True),
        (Decision(6, 3, (), 4, rollbacks=((9, 3),)), False),
        (Decision(6, 3, ABC[::-1], 4, rollbacks=((9, 3),)), False),
        (decision_of(voters(a=0, b=2), slot=6, rollbacks=((9, 3),)), False),
    ],
    ids=["the next", "a later one", "the same slot", "an earlier step", "an earlier timeline", "a return", "nobody",
         "disorder", "no such stage"],
)  # fmt: skip
def test_a_decision_is_taken_if_it_is_newer_and_plausible(decision: Decision, taken: bool) -> None:
    desk = desk_of()
    desk.hear("x", Decided(decision))
    assert (desk.core.context.decision == decision) is taken


def test_a_commit_is_reported_and_the_next_slot_begins() -> None:
    desk = desk_of(me="a")
    desk.now = 12.0
    done = desk.hear("c", Decided(next_commit()))
    assert [effect.record for effect in done if isinstance(effect, effects.Committed)] == [next_commit().record]
    assert desk.core.step == 4 and desk.paxos.slot == 7
    assert desk.core.context.times.decided_at == 12.0
    assert not kinds(done, effects.Finished)


def test_after_a_commit_speeds_are_those_of_its_record() -> None:
    record = commit_record(3, throughput={"A": 5.0, "C": 7.0, "X": 9.0})
    desk = desk_of()
    desk.hear("c", Decided(next_commit(record=record)))
    speeds = desk.core.context.speeds
    assert (speeds.of("a"), speeds.of("c"), speeds.measured("x")) == (5.0, 7.0, False)


@pytest.mark.parametrize(
    ("changes", "workers"),
    [
        ({}, "abc"),
        ({"holders": ("a", "c")}, "ac"),
        ({"spares": ("b",)}, "ac"),
        ({"spares": ("c",)}, "abc"),
    ],
    ids=["all", "one had no average", "a spare", "a spare alone in its stage"],
)
def test_after_a_commit_its_holders_work_as_far_as_they_can(changes: dict[str, Any], workers: str) -> None:
    desk = desk_of("c")
    desk.hear("a", Decided(next_commit(**changes)))
    assert desk.core.context.plan.workers == set(workers)


def test_a_change_of_view_in_the_same_step_keeps_what_was_counted_and_who_works() -> None:
    desk = desk_of("b", decision_of(voters(a=0, b=0, c=0)), stages=1, works=True)
    desk.hear("a", plan_of(6, 0, 1, {"b": (1,)}, ("b", "c")))
    done = desk.hear("c", Decided(decision_of(voters(b=0, c=0), slot=6, view=3)))
    assert not kinds(done, effects.Discard, effects.Committed)
    assert desk.core.context.plan.workers == {"b", "c"}
    ((_, promise),) = sent(desk.hear("c", Prepare(7, 0, 3)), Promise)
    assert promise.report.counted == {1: 1.0}


@pytest.mark.parametrize(
    ("decision", "changed"),
    [
        (next_commit(), False),
        (next_commit(assignments={**CHANGE.assignments, "x": (0,)}), True),
        (commit_of(ABC[:2], slot=6, step=4, assignments=CHANGE.assignments, rollbacks=((9, 3),)), True),
        (decision_of(ABC[:2], slot=6, assignments=CHANGE.assignments, rollbacks=((9, 3),)), True),
    ],
    ids=["a commit", "an assignment", "with another view", "of view"],
)
def test_changes_of_members_or_assignments_are_noted_with_their_time(decision: Decision, changed: bool) -> None:
    """No replica moves to another stage for a while after a change."""
    desk = desk_of()
    assert (desk.core.context.times.changed_step, desk.core.context.times.changed_at) == (3, 0.0)
    desk.now = 50.0
    desk.hear("c", Decided(decision))
    after = (decision.step, 50.0) if changed else (3, 0.0)
    assert (desk.core.context.times.changed_step, desk.core.context.times.changed_at) == after


def test_a_change_of_view_is_described_by_names() -> None:
    def change(left: tuple[str, ...], joined: tuple[str, ...]) -> str:
        return ViewChanged(3, 4, left, joined).sentence

    assert change(("D",), ("X",)) == "view 3 of 4 members: without D and with X"
    assert change((), ()) == "view 3 of 4 members: unchanged"
    assert change((), ("C", "D")) == "view 3 of 4 members: with C, D"


def test_a_new_view_is_described_and_the_first_one_is_not() -> None:
    after = decision_of((*ABC[:2], Voter("x", 1, "X", 1)), slot=6, view=3, rollbacks=((9, 3),))
    assert notes(desk_of().hear("c", Decided(after)), "view") == ["view 3 of 3 members: without C and with X"]
    assert notes(desk_of().hear("c", Decided(next_commit())), "view") == []
    second = desk_of(decision=decision_of(ABC, slot=2, step=0, view=1))
    assert notes(second.hear("c", Decided(decision_of(ABC[1:], slot=3, step=0, view=2))), "view")
    beginning = desk_of(decision=decision_of(ABC, slot=0, step=0, view=0))
    assert notes(beginning.hear("c", Decided(decision_of(ABC, slot=1, step=0, view=1))), "view") == []


def test_the_closing_decision_ends_the_run_and_stops_all_timers() -> None:
    desk = desk_of(me="a", steps=4)
    desk.hear("c", Decided(next_commit()))
    done = desk.hear("c", Decided(next_commit(slot=7, finished=True)))
    assert kinds(done, effects.Finished) and desk.core.finished
    assert desk.core.next_deadline() is None
    assert desk.hear("c", Decided(next_commit(slot=8, step=5))) == [], "no decision follows on it"


def test_a_rollback_discards_the_work_under_way() -> None:
    desk = desk_of("b", decision_of(voters(a=0, b=0, c=0)), stages=1, works=True, max_in_flight=1)
    desk.hear("a", plan_of(6, 0, 1, {"b": (1,)}, ("b", "c")))
    desk.works = False
    desk.hear("a", plan_of(6, 0, 2, {"b": (0, 2)}, ("b", "c")))
    desk.now = 8.0
    done = desk.hear("c", Decided(decision_of(voters(a=0, b=0, c=0), slot=6, step=2, rollbacks=((3, 2),))))
    assert notes(done, "returned") == ["the run returns from step 3 to commit 2: 1 step is repeated"]
    context = desk.core.context
    assert (context.plan.workers, context.plan.last_plan, context.plan.routes) == (frozenset(), (0, 0, 0), {})
    assert context.times.decided_at == 8.0
    ((_, promise),) = sent(desk.hear("b", Prepare(7, 0, 2)) or desk.hear("c", Prepare(7, 1, 2)), Promise)
    assert (promise.report.counted, promise.report.routes, promise.report.timeline) == ({}, RouteTable(), 1)


def test_a_first_decision_is_no_rollback() -> None:
    done = Desk("x", None, held=-1).hear("a", Decided(CHANGE))
    assert notes(done, "returned") == []


def test_a_rollback_to_the_same_step_stops_averaging() -> None:
    desk = desk_of("c", decision_of(voters(a=0, b=0, c=0)), stages=1)
    desk.exports = False
    desk.hear("a", StartAveraging(6, 0, 2, 3, {0: ("b", "c")}, {"b": (0, 1, 2, 3), "c": ()}))
    desk.hear("a", Decided(decision_of(voters(a=0, b=0, c=0), slot=6, rollbacks=((3, 3),))))
    exported = events.GradientExported(3, 1, np.ones(4, np.float32), frozenset())
    assert desk.give(exported) == [] and desk.wait(1.0) == []


def test_after_a_commit_plans_of_the_last_step_do_not_count() -> None:
    desk = desk_of("b", decision_of(voters(a=0, b=0, c=0)), stages=1)
    desk.hear("a", plan_of(6, 0, 1, {"b": (1,)}, ("b", "c")))
    assert desk.core.context.plan.last_plan == (6, 0, 1) and list(desk.core.context.plan.routes) == [(Purpose.TRAIN, 1)]
    desk.hear("c", Decided(commit_of(voters(a=0, b=0, c=0), slot=7, step=4)))
    assert (desk.core.context.plan.last_plan, desk.core.context.plan.routes) == ((0, 0, 0), {})
    ((_, promise),) = sent(desk.hear("c", Prepare(8, 0, 2)), Promise)
    assert promise.report.routes == RouteTable()


@pytest.mark.parametrize("step", [3, 4], ids=["change of view", "commit"])
def test_after_a_decision_an_incomplete_average_is_not_awaited(step: int) -> None:
    desk = desk_of("c", decision_of(voters(a=0, b=0, c=0)), stages=1)
    desk.hear("a", StartAveraging(6, 0, 2, 3, {0: ("b", "c")}, {"b": (0, 1, 2, 3), "c": ()}))
    desk.hear("a", Decided(commit_of(voters(a=0, b=0, c=0), slot=6, step=step, holders=("b",))))
    assert not sent(desk.wait(200.0), AveragingStalled)


@pytest.mark.parametrize("commit", [True, False])
def test_after_a_commit_its_holders_need_no_state(commit: bool) -> None:
    """b has asked c for the state of commit 3, which c's shards are about to hand out."""
    members = voters(a=0, b=0, c=0)
    desk = desk_of("c", decision_of(members), stages=1)
    assert kinds(desk.hear("b", StateRequest(-1, 0)), effects.ExportState)
    after = commit_of(members, slot=6, step=3) if commit else decision_of(members, slot=6, holders=("a", "b", "c"))
    desk.hear("a", Decided(after))
    done = desk.give(events.StateExported(3, ChunksInMemory(np.ones(5, np.float32))))
    assert bool(sent(done, StateOffer)) is not commit


@pytest.mark.parametrize(
    ("stored", "known"), [((1, 4), (1, 4)), ((1, 2), (1, 3)), ((0, 9), (1, 3)), ((1, 7), (1, 3))], ids=str
)
def test_the_newest_checkpoint_that_a_decision_names_is_remembered_if_it_can_exist(
    stored: tuple[int, int], known: tuple[int, int]
) -> None:
    """In step 4 of timeline 1: of commit 5 at most, and of timeline 1, as 4 is beyond the rollback to 3."""
    desk = desk_of(decision=decision_of(ABC, rollbacks=((9, 1),)))
    desk.core.context.saved.newest_checkpoint = (1, 3)
    desk.hear("c", Decided(commit_of(ABC, slot=6, step=4, rollbacks=((9, 1),), newest_checkpoint=stored)))
    assert desk.core.context.saved.newest_checkpoint == known


def test_a_participant_that_is_assigned_another_stage_serves_it() -> None:
    moved = decision_of(ABC[1:], slot=6, rollbacks=((9, 3),), assignments={"a": (0, 1), "b": (0,), "c": (1,)})
    desk = desk_of("a")
    done = desk.hear("c", Decided(moved))
    assert kinds(done, effects.ServeStage) == [effects.ServeStage(1)]
    assert desk.core.context.me.stage == 1 and desk.core.commit == -1
    assert not kinds(desk_of("b").hear("c", Decided(moved)), effects.ServeStage)


def test_a_proposal_that_a_quorum_has_accepted_is_taken_like_any_decision() -> None:
    desk = desk_of("a", CHANGE, held=-1)
    done = desk.lose("b")
    ((_, proposal),) = sent(done, Accept) or sent(desk.hear("c", Promise(6, 0, None, report_of(timeline=1))), Accept)
    desk.hear("c", Accepted(6, 0, 1))
    assert desk.core.context.decision == proposal.decision
    assert [m.peer_id for m in desk.core.context.view.members] == ["a", "c"]


def test_downlinks_are_learned_from_flowing_rounds():
    local = LocalSteps((1.0,), (0.1,), 4, {}, flows=True)
    record = commit_record(3, local_steps=local, profiles={"A": StepProfile(seconds=1.0, down_bytes_per_s=1e4)})
    desk = desk_of()
    desk.hear("c", Decided(next_commit(record=record)))
    assert desk.core.step == 4
    assert desk.core.context.speeds.has_downlink("a")
