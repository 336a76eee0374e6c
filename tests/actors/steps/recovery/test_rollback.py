"""Lost stages, and the commit to which the run returns."""

from __future__ import annotations

from typing import Any

import pytest

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.rollback import (
    NoRollback,
    checkpoint_rollback,
    lost_stages,
    snapshot_commits,
    snapshot_rollback,
)
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.support.builders import (
    context_of,
    decision_of,
    join_of,
    report_of,
    survey_of,
    voters,
    waiting_of,
)

MEMBERS = voters(a=0, b=0, c=1, d=1)
LOG = {**{m.peer_id: (m.stage,) for m in MEMBERS}, "x": (1,), "y": (1,)}


class Table:
    """Step 17 is under way in timeline 0; stage 1 has c and d. x and y were given stage 1 and have no vote."""

    def __init__(self, decided: dict[str, Any] | None = None, usable: str = "abcdxy", **setup: Any) -> None:
        values: dict[str, Any] = {"assignments": LOG, "step": 17, **(decided or {})}
        self.context: StepContext = context_of(decision_of(MEMBERS, **values), usable=usable, **setup)
        self.member_reports: MemberReports = survey_of(self.context)
        self.waiting: AdmissionQueue = waiting_of(self.context)

    def reports(self, **reports: MemberReport) -> Table:
        """What members have said."""
        self.member_reports.reports.update(reports)
        return self

    def joins(self, peer: str, **changes: Any) -> Table:
        """A participant without a vote asks to join stage 1."""
        values: dict[str, Any] = {"held": -1, **changes}
        self.waiting.receive(peer, join_of(values.pop("name", peer), 1, **values))
        return self

    def rollbacks(self) -> Decision | NoRollback:
        """The return to what is kept."""
        return snapshot_rollback(self.context, self.member_reports, self.waiting, [1])

    def goes_back(self) -> Decision:
        """It is possible."""
        decision = self.rollbacks()
        assert isinstance(decision, Decision)
        return decision

    def rolls_back(self) -> Decision | NoRollback:
        """The return to a checkpoint."""
        return checkpoint_rollback(self.context, self.member_reports, self.waiting, [1])


def kept(*commits: int, held: int = -1, **changes: Any) -> MemberReport:
    return report_of(held=held, snapshots=commits, **changes)


@pytest.mark.parametrize(
    ("usable", "gone", "d", "lost"),
    [
        ("abcd", "", report_of(held=16), True),
        ("abcd", "", report_of(held=-1), True),
        ("abcd", "", report_of(held=17), False),
        ("abcd", "", report_of(held=-1, snapshots=(12, 17)), False),
        ("abcd", "", report_of(held=-1, snapshots=(12, 15)), True),
        ("abcd", "", report_of(held=-1, restoring=True), False),
        ("abcd", "", None, False),
        ("abc", "", report_of(held=-1), False),
        ("abc", "d", report_of(held=17), True),
    ],
    ids=[
        "behind",
        "empty",
        "holds it",
        "on its disk",
        "an earlier one",
        "on its way",
        "says nothing",
        "cut off",
        "dead",
    ],
)
def test_a_stage_is_lost_if_each_member_is_dead_or_reports_that_it_does_not_have_the_commit(
    usable: str, gone: str, d: MemberReport | None, lost: bool
) -> None:
    table = Table(usable=usable).reports(c=report_of(held=-1))
    if d is not None:
        table.reports(d=d)
    table.context.peers.gone = dict.fromkeys(gone, "dead")
    assert lost_stages(table.context, table.member_reports, [1]) == ([1] if lost else [])
    assert lost_stages(table.context, table.member_reports, []) == []


def test_snapshots_of_reachable_members_and_joiners_can_be_used() -> None:
    table = Table(usable="abdxy").reports(a=kept(15, 12), c=kept(12), d=kept(12, 9)).joins("x", snapshots=(15,))
    assert snapshot_commits(table.context, table.member_reports, table.waiting) == {
        0: {15: {"a"}, 12: {"a"}},
        1: {12: {"d"}, 9: {"d"}, 15: {"x"}},
    }, "c cannot be reached"


@pytest.mark.parametrize(
    ("stage_0", "stage_1", "commit"),
    [
        ([(15, 12, 9)], [(15, 12)], 15),
        ([(15, 12, 9)], [(12, 9)], 12),
        ([(15,), (12,)], [(12,)], 12),
        ([(18, 12)], [(18, 12)], 12),
        ([(17, 12)], [(17, 12)], 17),
        ([(15,)], [(12,)], None),
        ([()], [(12,)], None),
        ([(0,)], [(3, 0)], 0),
    ],
    ids=["the newest", "not all have it", "by any replica", "beyond the step", "the step itself", "none in common",
         "none", "the beginning"],
)  # fmt: skip
def test_the_run_returns_to_the_newest_commit_of_which_each_stage_has_a_snapshot(
    stage_0: list[tuple[int, ...]], stage_1: list[tuple[int, ...]], commit: int | None
) -> None:
    table = Table()
    for stage, peers in ((stage_0, "ab"), (stage_1, "cd")):
        table.reports(**{peer: kept(*commits) for peer, commits in zip(peers, stage, strict=False)})
    decision = table.rollbacks()
    assert (decision.step if isinstance(decision, Decision) else None) == commit


def test_the_reason_names_the_stages_without_a_snapshot() -> None:
    assert Table().rollbacks() == NoRollback("no reachable participant has a snapshot of stage 0, 1")
    assert Table().reports(a=kept(12)).rollbacks() == NoRollback("no reachable participant has a snapshot of stage 1")
    why = "there is no commit of which each stage has a snapshot"
    assert Table().reports(a=kept(12), c=kept(9)).rollbacks() == NoRollback(why)


def test_the_decision_names_the_rollback_and_has_no_average() -> None:
    decided: dict[str, Any] = {
        "averages": {0: "x"}, "holders": ("a",), "spares": ("b",), "rollbacks": ((9, 6),), "clip_factor": 0.5
    }  # fmt: skip
    table = Table(decided).reports(a=kept(12), c=kept(12))
    table.context.saved.newest_checkpoint = (1, 9)
    decision = table.goes_back()
    assert (decision.slot, decision.step, decision.rollbacks) == (6, 12, ((9, 6), (17, 12)))
    assert (decision.view_number, decision.members) == (2, MEMBERS), "no member has joined"
    assert (decision.record, decision.averages, decision.holders) == (None, {}, ())
    assert (decision.resumed_from, decision.newest_checkpoint) == (None, (1, 9))
    assert (decision.assignments, decision.spares) == (LOG, ("b",))


@pytest.mark.parametrize(("stored", "left"), [((0, 12), (0, 12)), ((0, 13), (-1, -1)), ((0, 9), (0, 9))])
def test_a_checkpoint_of_an_abandoned_commit_is_not_the_newest(stored: tuple[int, int], left: tuple[int, int]) -> None:
    table = Table().reports(a=kept(12), c=kept(12))
    table.context.saved.newest_checkpoint = stored
    assert table.goes_back().newest_checkpoint == left


def test_joiners_with_a_snapshot_of_the_commit_are_admitted_to_the_lost_stage() -> None:
    table = Table().reports(a=kept(12, 9)).joins("x", snapshots=(12,), generation=4).joins("y", snapshots=(9,))
    decision = table.goes_back()
    assert (decision.view_number, decision.members) == (3, (*MEMBERS, Voter("x", 4, "X", 1)))


def test_of_two_joiners_with_the_same_name_one_is_admitted() -> None:
    table = Table().reports(a=kept(12)).joins("y", name="n", snapshots=(12,)).joins("x", name="n", snapshots=(12,))
    assert table.goes_back().members == (*MEMBERS, Voter("x", 1, "N", 1)), "the first in order"
    member = Table().reports(a=kept(12)).joins("x", name="c", snapshots=(12,))
    assert member.goes_back().members == MEMBERS


@pytest.mark.parametrize(
    ("joins", "table"),
    [
        ({"timeline": 1}, Table()),
        ({}, Table({"assignments": {**LOG, "x": (1, 0)}})),
        ({}, Table({"assignments": {**LOG, "x": (0, 1)}}, max_share=0.5)),
        ({}, Table(usable="abcd")),
    ],
    ids=["another timeline", "was given another stage", "beyond the share", "cannot be reached"],
)
def test_snapshots_of_participants_that_may_not_serve_the_stage_are_not_used(
    joins: dict[str, Any], table: Table
) -> None:
    table.reports(a=kept(12)).joins("x", snapshots=(12,), **joins)
    assert table.rollbacks() == NoRollback("no reachable participant has a snapshot of stage 1")


def test_dead_participants_and_members_are_not_admitted_by_a_rollback() -> None:
    table = Table().reports(a=kept(12)).joins("x", snapshots=(12,)).joins("c", snapshots=(12,))
    table.context.peers.gone["x"] = "dead"
    assert isinstance(table.rollbacks(), NoRollback)
