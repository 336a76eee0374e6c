"""The change of view or of assignments that is due: who goes, who comes, who is given a stage, who moves."""

from __future__ import annotations

from typing import Any

import pytest

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.view_change import ViewChange, next_view
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.support.builders import (
    context_of,
    decision_of,
    enlist_of,
    join_of,
    report_of,
    survey_of,
    voters,
    vouch_for,
    waiting_of,
)

MEMBERS = voters(a=0, b=0, c=1, d=1)
LOG = {**{m.peer_id: (m.stage,) for m in MEMBERS}, "x": (1,), "y": (0,)}


class Table:
    """Two stages of two; x was given stage 1 and y stage 0, and both can be reached. All members hold commit 3."""

    def __init__(self, decided: dict[str, Any] | None = None, **changes: Any) -> None:
        self.before = decision_of(MEMBERS, **{"assignments": LOG, **(decided or {})})
        self.context: StepContext = context_of(self.before, usable="abcdxyz", **changes)
        self.member_reports: MemberReports = survey_of(self.context, **{peer: report_of() for peer in "abcd"})
        self.waiting: AdmissionQueue = waiting_of(self.context)

    def joins(self, peer: str, stage: int, vouched: bool = True, **changes: Any) -> None:
        """Somebody asks to be let in; a replica has compared parameters."""
        self.waiting.receive(peer, join_of(peer, stage, **changes))
        if vouched:
            vouch_for(self.waiting, peer, generation=changes.get("generation", 1))

    def change(self, *, idle: bool = True, spent: bool = False) -> ViewChange:
        """What is due."""
        return next_view(self.context, self.waiting, self.member_reports, idle=idle, spent=spent)

    def after(self, **given: bool) -> Decision:
        """The decision that is due."""
        decision = self.change(**given).decision
        assert decision is not None
        return decision

    def view(self, **given: bool) -> str:
        """Members of the view that is due."""
        return "".join(member.peer_id for member in self.after(**given).members)


def test_without_a_reason_no_change_is_due() -> None:
    assert Table().change() == ViewChange(None)


def test_a_change_of_view_keeps_the_fields_of_the_last_commit() -> None:
    """Who missed the last commit needs its averages, holders and clip factor still."""
    kept: dict[str, Any] = {
        "averages": {0: "x"}, "holders": ("a", "c"), "clip_factor": 0.5, "resumed_from": (0, 2), "rollbacks": ((9, 3),)
    }  # fmt: skip
    table = Table(kept)
    table.context.saved.newest_checkpoint = (1, 3)
    table.context.peers.gone["d"] = "dead"
    after = table.after()
    assert (after.slot, after.view_number, after.step, after.record) == (6, 3, 3, None)
    assert after.members == MEMBERS[:3]
    assert {name: getattr(after, name) for name in kept} == kept
    assert (after.newest_checkpoint, after.assignments, after.spares, after.finished) == ((1, 3), LOG, (), False)


# Who goes


def test_a_dead_member_is_removed_immediately_even_while_averaging() -> None:
    table = Table()
    table.context.peers.gone["d"] = "dead"
    assert table.view(idle=False, spent=True) == "abc"


def test_an_unreachable_member_stays() -> None:
    table = Table()
    table.context.peers.reachable.discard("d")
    assert table.change().decision is None


def test_the_leader_does_not_remove_itself() -> None:
    table = Table()
    table.context.peers.gone["a"] = "dead"
    assert table.change().decision is None


@pytest.mark.parametrize("what", ["join", "enlist"])
def test_a_new_generation_of_a_member_removes_the_old_one(what: str) -> None:
    table = Table()
    message = join_of("d", 1, generation=2) if what == "join" else enlist_of("d", generation=2)
    table.waiting.receive("d", message)
    assert table.view() == "abc"
    same = Table()
    same.waiting.receive("d", join_of("d", 1))
    assert same.change().decision is None, "its own process proves nothing"


def test_a_new_generation_replaces_the_old_one_in_one_change() -> None:
    table = Table()
    table.joins("d", 1, generation=2)
    assert table.after().members == (*MEMBERS[:3], Voter("d", 2, "D", 1))


# Who comes


def test_a_joiner_with_attested_parameters_is_admitted_by_a_new_view() -> None:
    table = Table()
    table.joins("x", 1)
    after = table.after()
    assert (after.view_number, after.members) == (3, (*MEMBERS, Voter("x", 1, "X", 1)))
    assert after.spares == ()


@pytest.mark.parametrize(
    "changes",
    [
        {"vouched": False},
        {"held": 2},
        {"held": 4},
        {"timeline": 1},
        {"unreachable": ("c",)},
        {"unreachable": ("a",)},
        {"stage": 0},
        {"stage": 2},
    ],
    ids=["no voucher", "behind", "ahead", "another timeline", "cannot average", "cannot be reached by the leader",
         "a stage that it was not given", "no such stage"],
)  # fmt: skip
def test_a_joiner_that_cannot_work_immediately_is_not_admitted(changes: dict[str, Any]) -> None:
    table = Table()
    values: dict[str, Any] = {"stage": 1, **changes}
    table.joins("x", values.pop("stage"), **values)
    assert table.change().decision is None


def test_a_joiner_on_an_abandoned_timeline_is_not_admitted() -> None:
    """The run has returned twice since: commit 3 of timeline 1 is not the commit 3 of timeline 2."""
    table = Table({"rollbacks": ((9, 2), (8, 2))})
    table.joins("x", 1, timeline=1)
    table.joins("y", 0, timeline=2)
    assert table.view() == "abcdy"


def test_the_attestation_must_be_for_this_commit_and_this_generation() -> None:
    for commit, generation in ((2, 1), (3, 2)):
        table = Table()
        table.joins("x", 1, vouched=False)
        vouch_for(table.waiting, "x", commit=commit, generation=generation)
        assert table.change().decision is None


def test_a_joiner_of_a_stage_without_replicas_needs_no_attestation() -> None:
    table = Table()
    for peer in "cd":
        table.member_reports.reports[peer] = report_of(held=2)
    table.joins("x", 1, vouched=False)
    assert table.view() == "abcdx"


def test_a_joiner_does_not_return_to_an_earlier_stage_without_a_new_assignment() -> None:
    table = Table({"assignments": {**LOG, "x": (1, 0)}})
    table.joins("x", 1)
    assert table.change().decision is None
    table.joins("x", 0)
    assert table.view() == "abcdx"


def test_no_joiner_is_admitted_beyond_its_share_of_the_model() -> None:
    table = Table({"assignments": {**LOG, "x": (0, 1)}}, max_share=0.5)
    table.joins("x", 1)
    assert table.change().decision is None


@pytest.mark.parametrize(("usable", "gone"), [("abcdy", ""), ("abcdxy", "x")], ids=["cannot be reached", "dead"])
def test_an_unreachable_joiner_is_not_admitted(usable: str, gone: str) -> None:
    table = Table()
    table.joins("x", 1)
    table.context.peers.reachable = set(usable)
    table.context.peers.gone = dict.fromkeys(gone, "dead")
    assert table.change().decision is None


def test_a_joiner_that_does_not_reach_another_stage_is_admitted_after_ten_heartbeats() -> None:
    table = Table()
    table.joins("x", 1, unreachable=("a",))
    table.context.now = 10.0
    assert table.view() == "abcdx"
    own = Table()
    own.joins("x", 1, unreachable=("c",))
    own.context.now = 10.0
    assert own.change().decision is None, "with those of its stage it has to average"


def test_a_joiner_need_not_reach_members_that_the_leader_does_not_reach() -> None:
    table = Table()
    table.context.peers.reachable.discard("b")
    table.joins("x", 1, unreachable=("b",))
    assert table.view() == "abcdx"


def test_a_joiner_does_not_take_the_name_of_a_member() -> None:
    table = Table()
    table.waiting.receive("x", join_of("b", 1))
    vouch_for(table.waiting, "x")
    assert table.change().decision is None


def test_of_two_joiners_with_the_same_name_one_is_admitted_at_a_time() -> None:
    """The record of a step is by names: of two that share one, the work of only one would be in it."""
    table = Table()
    for peer in ("x", "y"):
        table.waiting.receive(peer, join_of("n", LOG[peer][0]))
        vouch_for(table.waiting, peer)
    assert len({member.name for member in table.after().members}) == len(table.after().members) == 5


def test_no_joiner_is_admitted_while_averaging() -> None:
    table = Table()
    table.joins("x", 1)
    table.waiting.receive("z", enlist_of("z"))
    assert table.change(idle=False, spent=True).decision is None
    assert table.view(spent=True) == "abcdx", "that something was counted holds no joiner up"


def test_an_admitted_spare_is_recorded_and_one_that_becomes_a_worker_is_removed_from_the_record() -> None:
    table = Table({"spares": ("y",)})
    table.joins("x", 1, spare=True)
    table.joins("y", 0)
    assert table.after().spares == ("x",)


def test_a_proven_liar_is_removed_unless_it_has_gone_already_or_is_the_leader_itself() -> None:
    table = Table()
    proof: Any = object()
    table.context.proven_liars |= {table.context.me.peer_id: proof, "d": proof, "z": proof}
    assert (table.view(), table.after().liars_removed) == ("abc", {"d": proof})
