"""What a voter refuses to vote for if the leader may lie."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from actors.steps.consensus.commit_record import StepProfile
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.signed_sum import SignedSum
from actors.steps.member.proposal_check import ProposalCheck
from actors.steps.rounds.signed_averages import sign_average, statement
from tests.actors.steps.support.builders import (
    commit_of,
    commit_record,
    context_of,
    decision_of,
    enlist_of,
    join_of,
    voters,
    waiting_of,
)

FOUR = voters(a=0, b=0, c=1, d=1)
KNOWN = decision_of(FOUR, liars=1)
RECORD = commit_record(
    3, grad_norm=0.5, slot=6, leader="A", counted={"A": [0, 1, 2, 3], "B": [], "C": [0, 1], "D": [2, 3]}
)
COMMIT = replace(commit_of(FOUR, slot=6, step=4, liars=1), record=RECORD)
ODD_RECORDS: list[dict[str, Any]] = [
    {"throughput": {"A": -1.0}},
    {"era": 99},
    {"hashes": {"Z": "p"}},
    {"sources": ["A"] * 9},
    {"seconds": float("nan")},
    {"stages": {"A": 7}},
    {"profiles": {"A": StepProfile(arriving={"x" * 1000: 0.0})}},
]
CHANGE = replace(KNOWN, slot=6, view_number=3)


def check_of(known: Decision = KNOWN, up: str = "abcd", **asked: Any) -> ProposalCheck:
    context = context_of(known, "b", usable=up)
    return ProposalCheck(context, waiting_of(context, **asked))


def signed(known: Decision, commit: Decision, *groups: str) -> dict[str, SignedSum]:
    """Return what the replicas of each stage sign. The norm is 0.5."""
    said = {group: statement(commit.averages[stage], 0.125, group, commit.work) for stage, group in enumerate(groups)}
    return {peer: sign_average(context_of(known, peer), said[group]) for group in groups for peer in group}


@pytest.mark.parametrize(
    ("changes", "wrong"),
    [
        ({}, ""),
        ({"averages": {0: "z", 1: "y"}}, "the replicas of stage 0 have not signed this average"),
        ({"averages": {0: "x", 1: "z"}}, "the replicas of stage 1 have not signed this average"),
        ({"holders": ("a", "c", "d")}, "the replicas of stage 0 have not signed this average"),
        ({"holders": ("a", "b", "c")}, "stage 1 has not counted each microbatch once"),
        ({"members": FOUR[::-1], "view_number": 3}, "it cannot be a decision of this run"),
        ({"resumed_from": (0, 4)}, "its record is about another step"),
        ({"record": replace(RECORD, grad_norm=1e9)}, "its norm does not follow from the signed averages"),
        ({"averages": {0: "x"}}, "it has no average for some stage"),
        ({"holders": ("a", "b")}, "no participant holds the average of some stage"),
        ({"record": replace(RECORD, grad_norm=0.4)}, "its norm does not follow from the signed averages"),
        ({"record": commit_record(3, grad_norm=float("nan"))}, "its clip factor does not follow from the norm"),
        *(({"record": replace(RECORD, **odd)}, "its record has impossible figures") for odd in ODD_RECORDS),
        ({"clip_factor": 0.5}, "its clip factor does not follow from the norm"),
        ({"record": commit_record(2)}, "its record is about another step"),
        ({"finished": True}, "it ends the run before its last step"),
        ({"assignments": {**KNOWN.assignments, "x": (0,)}}, "it changes members or assignments with a commit"),
        ({"liars": 0}, "it does not follow on the committed view"),
        ({"members": FOUR[:3]}, "it does not follow on the committed view"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_a_commit_agrees_with_what_its_holders_have_signed(changes: dict[str, Any], wrong: str) -> None:
    assert check_of().error("a", replace(COMMIT, **changes), signed(KNOWN, COMMIT, "ab", "cd")) == wrong


def test_a_leader_does_not_commit_as_the_only_holder_of_a_stage_with_three_replicas() -> None:
    five = decision_of(voters(a=0, b=0, c=1, d=1, e=0), liars=1)
    alone = replace(COMMIT, members=five.members, assignments=five.assignments, holders=("a", "c", "d"))
    errors = [check_of(five).error(leader, alone, signed(five, alone, "a", "cd")) for leader in "ac"]
    assert errors == ["its leader would be the only holder of stage 0", ""]


@pytest.mark.parametrize(
    ("changes", "wrong"),
    [
        ({"assignments": {**KNOWN.assignments, "d": (1, 0)}}, "not assigned"),
        ({"assignments": {**KNOWN.assignments, "d": (1, 1)}}, "its own stage"),
        ({"averages": {0: "z"}}, "changes the last commit"),
        ({"clip_factor": 0.1}, "changes the last commit"),
        ({"resumed_from": (0, 3)}, "changes the last commit"),
        ({"spares": ("b",)}, "not asked to be a spare"),
        ({"spares": ("b", "b")}, "a spare twice"),
        ({"assignments": {**KNOWN.assignments, "x": (0, 1)}}, "one stage at a time"),
        ({"members": (replace(FOUR[0], generation=2), *FOUR[1:]), "view_number": 3}, "not asked for another vote"),
    ],
)
def test_a_change_has_nothing_but_what_was_asked_for(changes: dict[str, Any], wrong: str) -> None:
    assert wrong in check_of().error("a", replace(KNOWN, slot=6, **changes))


def test_a_member_that_can_be_reached_keeps_its_vote_unless_it_wants_to_leave_or_moves() -> None:
    without = replace(CHANGE, members=FOUR[:3])
    assert check_of().error("a", without) == "D would lose its vote, and can be reached"
    assert check_of(up="abc").error("a", without) == ""
    moved = replace(without, assignments={**KNOWN.assignments, "d": (1, 0)})
    assert check_of().error("a", moved) == "a move leaves too few replicas behind"
    five = decision_of(voters(a=0, b=0, c=1, d=1, e=1), liars=1)
    moved = replace(CHANGE, assignments={**five.assignments, "e": (1, 0)})
    assert check_of(five, "abcde").error("a", moved) == ""
    all_moved = replace(moved, members=FOUR[1:], assignments={**moved.assignments, "a": (0, 1)})
    assert check_of(five, "abcde").error("c", all_moved) == "it moves several participants at once"


@pytest.mark.parametrize("liars", [0, 1])
def test_a_leader_cannot_give_itself_another_stage_in_the_view(liars: int) -> None:
    """It would get that stage's averages, and from them the parameters."""
    other = replace(CHANGE, members=(replace(FOUR[0], stage=1, generation=2), *FOUR[1:]), liars=liars)
    assert "not assigned" in check_of(replace(KNOWN, liars=liars)).error("a", other)


def test_who_has_not_asked_gets_neither_a_vote_nor_a_stage() -> None:
    known = replace(KNOWN, assignments={**KNOWN.assignments, "x": (1,)})
    joined = replace(CHANGE, members=(*FOUR, *voters(x=1)), assignments=known.assignments)
    assert check_of(known).error("a", joined) == "X has not asked for a vote"
    assert check_of(known, x=join_of("x", 1)).error("a", joined) == ""
    assigned = replace(CHANGE, view_number=2, assignments={**KNOWN.assignments, "x": (1,)})
    assert check_of().error("a", assigned) == "peer x has not asked for a stage"
    check = check_of(x=enlist_of("x"))
    assert check.error("a", assigned) == "the certificate of peer x is not known here"
    check._context.peers.groups["x"] = "site-lab"
    assert check.error("a", assigned) == "peer x is not in the group that its certificate names"
    assert check.error("a", replace(assigned, groups=(("x", "site-lab"),))) == ""


def test_who_has_come_with_a_ticket_gets_a_stage_by_this_ticket_only() -> None:
    assigned = replace(CHANGE, view_number=2, assignments={**KNOWN.assignments, "x": (1,)})
    check = check_of(x=enlist_of("x"))
    check._context.peers.tickets["x"], check._context.peers.groups["x"] = "t", ""
    assert check.error("a", assigned) == "peer x has come with another ticket"
    assert check.error("a", replace(assigned, tickets={"t": "x", "t/c": "c"})) == "peer c has not come with this ticket"
    assert check.error("a", replace(assigned, tickets={"t": "x"})) == ""
    assert check.error("a", replace(COMMIT, tickets={"t": "x"})) == "it changes members or assignments with a commit"


def test_a_return_to_an_earlier_commit_needs_the_proposals_of_two_leaders() -> None:
    check, back = check_of(), replace(KNOWN, slot=6, step=1, rollbacks=((3, 1),))
    for leader, refused in (("a", True), ("a", True), ("c", False)):
        assert bool(check.error(leader, back)) is refused
    check.slot_begun()
    assert check.error("c", back)


@pytest.mark.parametrize(
    "changes",
    [
        {"members": FOUR[2:3], "view_number": 3},
        {"assignments": {**KNOWN.assignments, "x": (0,)}},
        {"tickets": {"g/a": "a"}},
        {"resumed_from": (0, 1)},
        {"spares": ("b",)},
        {"averages": {0: "x", 1: "y"}},
        {"holders": ("a", "c")},
    ],
)
def test_the_second_leader_cannot_add_anything_to_a_rollback(changes: dict[str, Any]) -> None:
    check, back = check_of(), replace(KNOWN, slot=6, step=1, rollbacks=((3, 1),))
    check.error("a", back)
    assert check.error("c", replace(back, **changes)) and not check.error("c", back)
