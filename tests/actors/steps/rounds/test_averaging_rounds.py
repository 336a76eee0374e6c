"""A round of averaging as its leader sees it: the order, the reports, and what follows from them."""

from __future__ import annotations

from typing import Any

import pytest

from actors.steps.consensus.leader_messages import AveragingStalled, ReadyToCommit
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.rounds.exact_averages import AveragingRounds
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.support.builders import context_of, decision_of, prepared_of, report_of, survey_of, voters

MEMBERS = voters(a=0, b=0, c=1, d=1)


def table(**changes: Any) -> tuple[StepContext, MemberReports, AveragingRounds]:
    """Stage 0 has dealt the four microbatches out; at stage 1 c has counted all."""
    context = context_of(decision_of(MEMBERS), **changes)
    held = {"a": (2, 0), "b": (1, 3), "c": (3, 2, 1, 0), "d": ()}
    member_reports = survey_of(context, **{peer: report_of(counted=indices) for peer, indices in held.items()})
    member_reports.counted.workers = frozenset("abcd")
    return context, member_reports, AveragingRounds(context, member_reports)


def all_report(one: AveragingRounds, **changes: dict[str, Any]) -> list[bool]:
    """Whether all are there after each report."""
    right: dict[str, dict[str, Any]] = {
        "a": {"counted": (0, 2), "average": "x", "squares": 9.0},
        "b": {"counted": (1, 3), "average": "x", "squares": 9.0},
        "c": {"counted": (0, 1, 2, 3), "average": "y", "squares": 16.0},
        "d": {"counted": (), "average": "y", "squares": 16.0},
    }
    return [one.add(peer, prepared_of(**{**given, **changes.get(peer, {})})) for peer, given in right.items()]


def test_the_order_names_the_members_of_the_round_and_exactly_what_each_has_counted() -> None:
    _, _, one = table()
    order = one.begin(7)
    assert (order.slot, order.ballot, order.number, order.step) == (6, 0, 7, 3)
    assert order.groups == {0: ("a", "b"), 1: ("c", "d")}
    assert order.counted == {"a": (0, 2), "b": (1, 3), "c": (0, 1, 2, 3), "d": ()}
    assert one.members == {"a", "b", "c", "d"}
    assert one.expected("b") == {1, 3} and one.expected("d") == set() == one.expected("x")


def test_excluded_members_do_not_average() -> None:
    _, member_reports, one = table()
    member_reports.excluded.add("d")
    order = one.begin(7)
    assert order.groups == {0: ("a", "b"), 1: ("c",)} and "d" not in order.counted


def test_without_a_round_no_message_is_current() -> None:
    _, _, one = table()
    assert one.members == set() == one.expected("a") and one.not_ready() == []
    assert not one.is_current("a", prepared_of())


@pytest.mark.parametrize(
    ("at", "concerns"), [((6, 0, 2), True), ((6, 0, 1), False), ((6, 3, 2), False), ((5, 0, 2), False)]
)
def test_a_message_is_about_the_round_with_its_slot_ballot_and_number(at: tuple[int, int, int], concerns: bool) -> None:
    _, _, one = table()
    one.begin(2)
    assert one.is_current("a", prepared_of(at=at)) is concerns
    assert one.is_current("a", AveragingStalled(*at, ("b",))) is concerns
    assert not one.is_current("x", prepared_of(at=at)), "who does not average has nothing to report"
    one.stop()
    assert not one.is_current("a", prepared_of(at=at)) and one.members == set()


def test_the_round_is_complete_when_all_members_are_ready() -> None:
    _, _, one = table()
    one.begin(2)
    assert all_report(one) == [False, False, False, True]
    one.begin(3)
    assert all_report(one) == [False, False, False, True], "a new round needs new reports"


def test_the_norm_is_over_all_stages_and_counts_each_stage_once() -> None:
    """Sums of squares 9 and 16, whichever replica says it: the root of 25 is 5, and 2 / 5 of the gradient is left."""
    _, _, one = table(max_grad_norm=2.0)
    one.begin(2)
    all_report(one)
    decision = one.outcome([], closing=False).decision
    assert decision is not None and decision.record is not None
    assert decision.record.grad_norm == 5.0
    assert decision.clip_factor == decision.record.clip_factor == pytest.approx(0.4, rel=1e-5)


def test_the_commit_has_the_counted_losses_and_names_workers_with_the_corpus() -> None:
    context, member_reports, one = table()
    for index, loss in enumerate((1.0, 2.0, 3.0, 6.0)):
        for counted in member_reports.counted.counted.values():
            if index in counted:
                counted[index] = loss
    member_reports.reports["b"] = report_of(counted=(1, 3), data_ok=False)
    context.now = 4.0
    one.begin(2)
    context.now = 9.0
    all_report(one)
    decision = one.outcome([2.0, 4.0], closing=False).decision
    assert decision is not None and decision.record is not None
    assert (decision.record.loss, decision.record.validation_loss) == (3.0, 3.0)
    assert decision.record.sources == ["A", "C", "D"]
    assert (decision.record.work_seconds, decision.record.seconds) == (4.0, 9.0), "averaging began at second 4"
    assert (decision.step, decision.averages, decision.holders) == (4, {0: "x", 1: "y"}, ("a", "b", "c", "d"))


def test_a_closing_round_has_no_losses() -> None:
    _, member_reports, one = table()
    member_reports.counted.counted.clear()
    one.begin(2)
    all_report(one, **{peer: {"counted": (), "average": "", "squares": 0.0} for peer in "abcd"})
    decision = one.outcome([2.0], closing=True).decision
    assert decision is not None and decision.record is not None and decision.finished
    assert (decision.record.loss, decision.record.validation_loss, decision.record.tokens) == (None, 2.0, 0)


def test_dissenters_are_returned_with_their_parameter_hash() -> None:
    context = context_of(decision_of(voters(a=0, b=0, c=0)), stages=1)
    member_reports = survey_of(context, a=report_of(counted=(0, 1, 2, 3)), b=report_of(), c=report_of())
    one = AveragingRounds(context, member_reports)
    one.begin(2)
    for peer, hashed in (("a", "p"), ("b", "q"), ("c", "p")):
        one.add(peer, prepared_of((0, 1, 2, 3) if peer == "a" else (), parameters=hashed))
    outcome = one.outcome([], closing=False)
    assert outcome.dissenters == {"b": "q"} and outcome.decision is None and not outcome.error and not outcome.fatal


def test_several_dissenters_are_ordered_by_peer_id() -> None:
    peers = voters(a=0, b=0, c=0, d=0, e=0, f=0, g=0)
    context = context_of(decision_of(peers), stages=1)
    one = AveragingRounds(context, survey_of(context, **{m.peer_id: report_of() for m in peers}))
    one.begin(2)
    for peer in "gfedcba":
        one.add(peer, prepared_of(parameters="q" if peer in "bdf" else "p"))
    assert list(one.outcome([], closing=False).dissenters or {}) == ["b", "d", "f"]


@pytest.mark.parametrize(
    ("changes", "why", "odd"),
    [
        ({"a": {"average": "z"}}, "different averages", "b"),
        ({"c": {"average": "z"}}, "different averages", "d"),
        ({"a": {"counted": (0,)}}, "counted microbatch 2 0 times", "a"),
        ({"d": {"counted": (1 << 40,)}}, "counted microbatch", "d"),
        ({"a": {"squares": float("inf")}}, "different norms", "a"),
        ({"c": {"squares": float("nan")}}, "different norms", "c"),
        ({"a": {"parameters": "q"}}, "hold different parameters", "b"),
    ],
    ids=["the leader's average", "averages", "lost", "no such microbatch", "infinite", "no number", "one against one"],
)
def test_reports_that_do_not_match_repeat_the_average_twice_and_then_some_are_left_out(
    changes: dict[str, dict[str, Any]], why: str, odd: str
) -> None:
    """The leader is "a". It believes itself, else the one that may be right."""
    _, _, one = table()
    for number in (2, 3, 4):
        one.begin(number)
        all_report(one, **changes)
        outcome = one.outcome([], closing=False)
        assert outcome.decision is None and not outcome.dissenters and not outcome.fatal
        assert why in outcome.error and not outcome.diverged
        assert list(outcome.contradicting) == ([odd] if number == 4 else [])


def test_if_all_replicas_of_a_stage_report_the_same_infinite_norm_the_run_fails_after_three_rounds() -> None:
    _, _, one = table()
    fatal = []
    for number in (2, 3, 4):
        one.begin(number)
        all_report(one, a={"squares": float("nan")}, b={"squares": float("nan")})
        fatal.append(one.outcome([], closing=False).fatal)
    assert fatal == [False, False, True]


def test_a_member_that_stalls_averaging_twice_is_returned() -> None:
    _, _, one = table()
    one.begin(2)
    assert one.stalled("a", AveragingStalled(6, 0, 2, ("b",))) == ""
    assert not one.stalls_too_often("b")
    assert one.stalled("c", AveragingStalled(6, 0, 2, ("d",))) == "", "another one, once"
    assert one.stalled("a", AveragingStalled(6, 0, 2, ("b", "b"))) == "b"
    assert one.stalls_too_often("b") and not one.stalls_too_often("d")


def test_a_member_named_twice_in_one_message_counts_once_and_one_empty_message_excludes_none() -> None:
    _, _, one = table()
    one.begin(2)
    assert one.stalled("a", AveragingStalled(6, 0, 2, ("b", "b", "b"))) == ""
    fresh = table()[2]
    fresh.begin(2)
    assert fresh.stalled("a", AveragingStalled(6, 0, 2, ())) == ""


def test_of_two_members_that_stall_equally_often_the_first_by_peer_id_is_returned() -> None:
    for missing in (("b", "d"), ("d", "b")):
        _, _, one = table()
        one.begin(2)
        one.stalled("a", AveragingStalled(6, 0, 2, missing))
        assert one.stalled("a", AveragingStalled(6, 0, 2, missing)) == "b"


def test_a_member_that_is_late_twice_stalls_too_often() -> None:
    _, _, one = table()
    for number, hopeless in ((2, False), (3, True)):
        one.begin(number)
        report: ReadyToCommit = prepared_of((0, 2))
        one.add("a", report)
        one.add("c", report)
        assert one.not_ready() == ["b", "d"]
        assert [one.stalls_too_often(peer) for peer in "abcd"] == [False, hopeless, False, hopeless]


@pytest.mark.parametrize(("late", "blamed"), [("a", "a"), ("ab", "b"), ("b", "b"), ("c", "b")])
def test_a_member_that_misses_a_part_is_blamed_itself_if_only_it_has_held_up_microbatches(
    late: str, blamed: str
) -> None:
    _, _, one = table()
    one.begin(2)
    assert [one.stalled("a", AveragingStalled(6, 0, 2, ("b",)), late) for _ in range(2)] == ["", blamed]


def test_if_voters_may_lie_a_member_is_not_blamed_because_others_have_called_it_late() -> None:
    context = context_of(decision_of(voters(a=0, b=0, c=1, d=1), liars=1))
    one = AveragingRounds(context, survey_of(context, **{peer: report_of() for peer in "abcd"}))
    one.begin(2)
    assert [one.stalled("a", AveragingStalled(6, 0, 2, ("b",)), "a") for _ in range(2)] == ["", "b"]
