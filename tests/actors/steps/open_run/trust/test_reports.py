"""What a record gets of the figures that contributors report."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from actors.steps.consensus.commit_record import StepProfile, Traffic
from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.extension import extensions_of
from actors.steps.open_run.trust.reports import bounded_losses, bounded_reports, with_possible_rates
from actors.steps.open_run.trust.validations import Validations, announced_losses
from actors.steps.rounds.commit_proposal import commit_record
from actors.steps.shared.faults import Fault
from sharding.plan.named_sums import NamedSums, WeightedSum
from tests.actors.steps.support.builders import context_of, decision_of, prepared_of, report_of, voters

ORDER = StartAveraging(6, 0, 2, 3, {0: tuple("abcd"), 1: ("e",)}, {})
PROFILE = StepProfile(seconds=10.0, forward=4.0, flops=1e9, peak_flops=1e12, peak_memory=10**9)


def open_run(**changes):
    """The contributors b, c and d serve the first stage beside the leader a. The founder e has the last one."""
    tickets = {f"ticket-{peer}": peer for peer in "bcd"}
    decision = replace(decision_of(voters(a=0, b=0, c=0, d=0, e=1)), reserved=(1,), tickets=tickets)
    context = context_of(replace(decision, slot=4), now=10.0, **changes)
    context.setup = replace(context.setup, layout=replace(context.setup.layout, reserved_stages=[-1]))
    extensions_of(context)
    return context


def record_of(context, **changes):
    usual = {"tokens_per_s": 50.0, "traffic": Traffic({0: 1000}, 600, 30), "profile": PROFILE}
    reports = {peer: prepared_of([index], **usual | changes.get(peer, {})) for index, peer in enumerate("abcd")}
    reports["e"] = prepared_of(range(4), **usual | {"traffic": Traffic({0: 4000}, 0, 30)} | changes.get("e", {}))
    return commit_record(context, bounded_reports(context, ORDER, reports), 5.0, [1.0], [], [], 0.0)


@pytest.mark.parametrize(("factor", "is_fault"), [(0, False), (1.1, False), (3, False), (1000, True)])
def test_false_bytes_move_a_record_by_at_most_one_members_share(factor, is_fault):
    context = open_run()
    traffic = Traffic({0: round(1000 * factor)}, round(600 * factor), round(30 * factor))
    for _ in range(2):
        record = record_of(context, b={"traffic": traffic})
        context.faults.end_round(context.view.peers, lambda peer: True)
    assert record.boundary_bytes[0] == pytest.approx(8000, abs=1000)
    assert record.averaging_bytes == pytest.approx(2400, abs=600)
    assert record.control_bytes == pytest.approx(150, abs=30)
    assert context.faults.suspended == ({"b"} if is_fault else set())


def test_true_figures_and_those_of_founders_stay_as_they_are():
    faster = replace(PROFILE, forward=1.0, peak_flops=8e12)
    record = record_of(open_run(), a={"traffic": Traffic({0: 10**6})}, b={"profile": faster, "tokens_per_s": 190.0})
    assert (record.boundary_bytes, record.profiles["B"], record.throughput["B"]) == ({0: 1_007_000}, faster, 190.0)


@pytest.mark.parametrize("name", ["seconds", "flops", "peak_flops", "peak_memory"])
@pytest.mark.parametrize("factor", [-1, 1000])
def test_an_impossible_figure_of_a_profile_is_replaced_by_the_usual_one(name, factor):
    false = replace(PROFILE, **{name: factor * getattr(PROFILE, name)})
    assert record_of(open_run(), b={"profile": false}).profiles["B"] == PROFILE


def test_a_peak_that_the_speed_of_a_card_does_not_bear_out_is_replaced():
    assert record_of(open_run(), b={"profile": replace(PROFILE, peak_flops=3e12)}).profiles["B"] == PROFILE


def test_an_impossible_time_does_not_make_a_member_the_busiest():
    assert record_of(open_run(), b={"profile": replace(PROFILE, forward=4000.0)}).profiles["B"].load == 0


@pytest.mark.parametrize(
    ("claims", "expected"),
    [
        ({"a": 3.0, "e": 5.0, "b": 4.0}, 5.0),
        ({"a": 3.0, "b": 6.0}, 6.0),
        ({"a": 3.0, "b": 1e9}, 3.0),
        ({"b": 6.0, "c": 7.0, "d": 1e9, "e": 5.0}, 7.0),
        ({"b": 6.0, "c": 1e9}, 6.0),
        ({"a": 9.0, "b": 0.1, "c": 0.1, "d": 0.1}, 9.0),
        ({"b": math.nan, "c": math.inf, "d": -1.0, "a": 1e300}, None),
    ],
    ids=["largest", "alone", "lies alone", "one of three lies", "one of two lies", "all hide it", "impossible"],
)
def test_contributors_give_the_attention_logit_of_their_stage_by_their_median(claims, expected):
    changes = {peer: {"attention_logit": logit} for peer, logit in claims.items()}
    assert record_of(open_run(), **changes).max_attention_logit == expected


def test_one_contributor_neither_moves_a_metric_nor_adds_one():
    def sums(**means):
        return {"named_sums": NamedSums(values={name: WeightedSum(mean, 1) for name, mean in means.items()})}

    honest = dict.fromkeys("acd", sums(size=2.0))
    assert record_of(open_run(), **honest, b=sums(size=1e9, advertisement=1.0)).metrics == (("size", 2.0),)


@pytest.mark.parametrize(("claim", "believed"), [(1e3, (5e6, 0.0)), (2e5, (2e5, 2e5))])
def test_a_link_is_not_believed_to_be_far_slower_than_its_part_has_shown(claim, believed):
    context = open_run(part_bytes=10**7)
    context.speeds.learn_uplinks({"b": 5e6})
    report = prepared_of([1], profile=StepProfile(up_bytes_per_s=claim, down_bytes_per_s=claim))
    profile = with_possible_rates(context, "b", report).profile
    assert (profile.up_bytes_per_s, profile.down_bytes_per_s) == believed


@pytest.mark.parametrize("told", [[2.0] * 4, [2.0, 20.0, 2.0, 2.0], [2.0, 0.0, 2.0, 2.0], [math.nan] * 4])
def test_the_training_loss_is_that_of_the_last_stage_whatever_origins_say(told):
    losses = bounded_losses(open_run(), ORDER, {"e": prepared_of(range(4), loss_sums=(8.0,))}, told)
    assert sum(losses) / len(losses) == 2.0


def route(first, number):
    return PlannedRoute((6, 0, number), first, (first, "e"))


def test_a_validation_counts_once_a_route_with_other_contributors_agrees():
    validations = Validations(open_run(), "bcd", ["bcd", "e"])
    assert validations.add(0, route("b", 1), 3.0) is None
    assert validations.add(0, route("b", 2), 3.0) is None
    assert validations.wanted(0)[0] in ("c", "d")
    assert validations.add(0, route("c", 3), 3.001) == 3.0


def test_a_route_of_founders_needs_no_second_one():
    assert Validations(open_run(), "ab", ["ab", "e"]).add(0, route("a", 1), 3.0) == 3.0


@pytest.mark.parametrize("wrong", [12.0, 1.0, math.nan])
def test_a_third_route_decides_and_two_wrong_losses_suspend(wrong):
    context = open_run()
    validations = Validations(context, "bcd", ["bcd", "e"])
    for index in range(2):
        assert not context.faults.suspended
        results = [("b", wrong), ("c", 3.0), ("d", 3.0)]
        assert [validations.add(index, route(peer, 1), loss) for peer, loss in results] == [None, None, 3.0]
    assert (context.faults.suspended, context.faults.cause("b")) == ({"b"}, Fault.VALIDATION)


def test_of_only_two_routes_the_lower_loss_counts_and_nobody_is_blamed():
    context = open_run()
    validations = Validations(context, "bc", ["bc", "e"])
    for index in range(3):
        assert [validations.add(index, route("b", 1), 3.0), validations.add(index, route("c", 2), 12.0)] == [None, 3.0]
    assert not context.faults.suspended


@pytest.mark.parametrize(("witnesses", "losses"), [("b", ()), ("bc", (3.0,)), ("a", (3.0,))])
def test_a_new_leader_takes_no_validation_from_a_single_contributor(witnesses, losses):
    context = open_run()
    report = replace(report_of(), commit=context.step)
    report = replace(report, routes=replace(report.routes, validated=(3.0,)))
    assert announced_losses(context, dict.fromkeys(witnesses, report)) == losses
