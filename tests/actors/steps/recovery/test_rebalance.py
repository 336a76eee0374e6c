"""Moves from rich stages to poor ones: by a fifth at least, one at a time, and only when all has been quiet."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from actors.steps.consensus.committed_view import Voter
from actors.steps.recovery.rebalance import best_move, due_move
from actors.steps.shared.placement_policy import Move
from actors.steps.shared.step_state import StepContext
from sharding.config import AveragingConfig, LayoutConfig
from tests.actors.steps.support.builders import context_of, decision_of, voters

ANYWHERE = {peer: (0, 1, 2) for peer in "abcdefgh"}


def even(*speeds: str) -> dict[int, dict[str, float]]:
    """even("abc", "d"): replicas of one token/s each."""
    return {stage: dict.fromkeys(peers, 1.0) for stage, peers in enumerate(speeds)}


@pytest.mark.parametrize(
    ("speeds", "move"),
    [
        (even("abc", "d"), Move("a", 0, 1, 1.0, 2.0)),
        (even("d", "abc"), Move("a", 1, 0, 1.0, 2.0)),
        (even("ab", "c"), None),  # 1 and 2: nothing won
        (even("ab", "cd"), None),
        (even("abc", "de", "f"), Move("a", 0, 2, 1.0, 2.0)),
        (even("ab", "cd", "e"), None),  # whichever goes leaves one behind: 1 as before
        ({0: {"a": 1.0, "b": 1.0, "c": 2.0}, 1: {"d": 1.0}}, Move("a", 0, 1, 1.0, 2.0)),  # with c: 2 and 3, as good
        ({0: {"a": 1.0, "b": 2.0, "c": 4.0}, 1: {"d": 1.0}}, Move("b", 0, 1, 1.0, 3.0)),  # a: 2, b: 3, c: 3
        ({0: {"a": 9.0}, 1: {"b": 1.0}}, None),  # the last of its stage stays
        ({0: {"a": 5.0, "b": 5.0}, 1: {"c": 10.0, "d": 9.0}}, None),  # moving c to 0 leaves 9
        ({0: {"a": 1.0, "b": 1.0, "c": 1.0}, 1: {"d": 2.5}}, None),  # 2 left behind
        ({0: {"a": 0.5, "b": 2.0, "c": 2.0}, 1: {"d": 2.5}}, Move("a", 0, 1, 2.5, 3.0)),  # 3 / 2.5 is a fifth
        ({0: {"a": 0.4, "b": 2.0, "c": 2.0}, 1: {"d": 2.5}}, None),  # 2.9 / 2.5 is less; b and c leave 2.4
    ],
    ids=["three to one", "the other way", "two to one", "even", "the middle stays", "nothing to give", "equals: first",
         "greatest gain", "the last stays", "would be worse", "leaves too little", "a fifth", "less than a fifth"],
)  # fmt: skip
def test_the_best_move_raises_the_slowest_stage_most_and_by_a_fifth(
    speeds: dict[int, dict[str, float]], move: Move | None
) -> None:
    assert best_move(speeds, ANYWHERE) == move


def test_of_two_equally_slow_stages_the_first_gets_the_replica() -> None:
    """Helping one of two leaves the slowest as slow as before."""
    assert best_move(even("a", "b", "cdef"), ANYWHERE) is None
    assert best_move({0: {"a": 1.0}, 1: {"b": 1.1}, 2: dict.fromkeys("cd", 3.0)}, ANYWHERE) is None
    assert best_move({0: {"a": 1.0}, 1: {"b": 1.2}, 2: dict.fromkeys("cd", 3.0)}, ANYWHERE) == Move("c", 2, 0, 1.0, 1.2)


def test_the_order_in_which_stages_and_replicas_are_named_does_not_matter() -> None:
    mixed = {1: {"d": 1.0}, 2: dict.fromkeys("hgf", 1.0), 0: dict.fromkeys("cba", 1.0)}
    assert best_move(mixed, ANYWHERE) == Move("a", 0, 1, 1.0, 2.0)


def test_only_replicas_that_may_hold_the_slowest_stage_move() -> None:
    assert best_move(even("abc", "d"), {"c": (0, 1), "a": (0,)}) == Move("c", 0, 1, 1.0, 2.0)
    assert best_move(even("abc", "d"), {}) is None


MEMBERS = voters(a=0, b=0, c=0, d=1)


def table(speeds: dict[str, float] | None = None, quiet: int = 5, seconds: float = 20.0, **changes: Any) -> StepContext:
    """Three replicas against one, all of one token/s; nothing has changed for five steps and 20 seconds."""
    values: dict[str, Any] = {"rebalance": True, "min_timeout_s": 20.0}
    decision = decision_of(MEMBERS, step=30, **changes.pop("decided", {}))
    context = context_of(decision, now=100.0, **{**values, **changes})
    context.speeds.learn(dict.fromkeys("abcd", 1.0) if speeds is None else speeds)
    context.times.changed_step, context.times.changed_at = 30 - quiet, 100.0 - seconds
    return context


SMALL = {"a": 0.5, "b": 1.0, "c": 1.0, "d": 1.0}
"""Moving a gives 2.0 and 1.5: a gain of 1.5."""


def test_a_move_is_due_when_nothing_has_changed_for_long_enough() -> None:
    assert due_move(table(SMALL), "abcd") == Move("a", 0, 1, 1.0, 1.5)


@pytest.mark.parametrize(
    ("quiet", "seconds", "speeds", "due"),
    [
        (5, 20.0, SMALL, True),
        (4, 20.0, SMALL, False),
        (5, 19.9, SMALL, False),
        (0, 20.0, None, True),  # a gain of 2
        (0, 19.9, None, False),
        (0, 20.0, {"a": 1.0, "b": 1.0, "c": 1.0}, False),  # d was not measured: 1 is its mean
        (0, 20.0, {"a": 0.8, "b": 1.0, "c": 1.0, "d": 1.0}, True),  # 1.8 and 2.0
        (0, 20.0, {"a": 0.79, "b": 1.0, "c": 1.0, "d": 1.0}, False),  # 1.79, whoever moves
        (5, 20.0, {"a": 1.0, "b": 1.0, "c": 1.0}, True),
    ],
    ids=["quiet", "four steps", "too soon", "great", "great but too soon", "not measured", "1.8", "1.79", "later"],
)
def test_a_small_gain_waits_for_five_steps_and_a_great_one_that_is_measured_does_not(
    quiet: int, seconds: float, speeds: dict[str, float] | None, due: bool
) -> None:
    assert (due_move(table(speeds, quiet, seconds), "abcd") is not None) is due


@pytest.mark.parametrize(
    ("changes", "workers"),
    [
        ({"rebalance": False}, "abcd"),
        ({}, "abd"),
        ({"decided": {"assignments": {"a": (0,), "b": (0,), "c": (0,), "d": (1,), "x": (0,)}}}, "abcd"),
        ({"max_share": 0.5}, "abcd"),
    ],
    ids=["not wanted", "somebody does not work", "somebody is on its way", "beyond the share"],
)
def test_no_move_is_due_during_another_change_or_if_the_config_forbids_it(
    changes: dict[str, Any], workers: str
) -> None:
    context = table(**changes)
    context.peers.reachable.add("x")
    assert due_move(context, workers) is None


def test_an_unreachable_participant_on_its_way_to_a_stage_does_not_delay_a_move() -> None:
    log = {"a": (0,), "b": (0,), "c": (0,), "d": (1,), "x": (0,)}
    assert due_move(table(decided={"assignments": log}), "abcd") is not None


def test_a_replica_may_return_to_a_stage_that_it_has_held() -> None:
    log = {"a": (0,), "b": (0,), "c": (1, 0), "d": (1,)}
    one = table(decided={"assignments": log}, max_share=0.5)
    assert due_move(one, "abcd") is None, "no key may have held both"
    thirds = table(decided={"assignments": {"a": (2, 0), "b": (2, 0), "c": (1, 0), "d": (1,)}}, stages=2, max_share=1.0)
    assert due_move(thirds, "abcd") == Move("c", 0, 1, 1.0, 2.0), "stage 2 does not exist, so a and b may not"


def test_spares_do_not_move_and_do_not_count_for_a_stage_s_speed() -> None:
    one = table(decided={"spares": ("a",)})
    assert due_move(one, "abcd") is None, "two against one: a move wins nothing"


def test_no_replica_moves_to_a_stage_without_replicas() -> None:
    """There is no donor of its state: what happens then is for the stage policy to say."""
    context = context_of(decision_of(voters(a=0, b=0, c=0), step=30), now=100.0, rebalance=True)
    assert due_move(context, "abc") is None


def test_idle_spares_do_not_delay_a_move() -> None:
    decision = decision_of(voters(a=0, b=0, c=0, d=1, e=1), step=30, spares=("e",))
    context = context_of(decision, now=100.0, rebalance=True)
    assert due_move(context, "abcd") == Move("a", 0, 1, 1.0, 2.0)


def test_no_replica_moves_to_a_stage_that_is_too_large_for_it() -> None:
    context = table(stage_bytes=(100, 200))
    context.process.memory, context.peers.capacities = 199, {"b": 199, "c": 200}
    assert due_move(context, "abcd") == Move("c", 0, 1, 1.0, 2.0)


def open_run(homes, cards, peak=0.0, home=10.0, max_in_flight=1000, floor=0.0):
    """Each stage has this many homes and cards of the lab, which make 30 tokens/s. The last one is reserved."""
    kinds = {"home": homes, "card": cards, "holder": [2] * len(homes)}
    members = [
        Voter(f"{kind}{stage}.{number}", 1, f"{kind}{stage}.{number}", stage)
        for kind, counts in kinds.items()
        for stage, count in enumerate(counts)
        for number in range(count)
    ]
    peers = [member.peer_id for member in members]
    decision = decision_of(
        members,
        step=30,
        reserved=(len(homes),),
        spares=tuple(peer for peer in peers if peer.startswith("holder")),
        tickets={f"{peer}/1": peer for peer in peers if peer.startswith("home")},
    )
    context = context_of(
        decision,
        "holder0.0",
        peers,
        now=100.0,
        stages=len(cards),
        layout=LayoutConfig(stages=len(cards), reserved_stages=[-1], holders=2, max_model_share=1.0),
        averaging=AveragingConfig(8, flowing=True),
        rebalance=True,
        max_in_flight=max_in_flight,
    )
    context.speeds.learn({peer: home if peer.startswith("home") else 30.0 for peer in peers})
    context.speeds.site_peaks[""] = peak
    context.speeds.site_floors[""] = floor
    context.times.changed_step = 0
    context.times.changed_at = 0.0
    return context


@pytest.mark.parametrize(
    ("homes", "cards", "changes", "move"),
    [
        ([12, 12, 12], [0, 0, 0, 7], {}, None),  # the next card would not follow, so another stage is as slow
        ([3, 3, 3], [0, 0, 0, 8], {}, (3, 0)),  # three cards together double the speed
        ([12, 8, 12], [0, 0, 0, 8], {"peak": 1000.0}, (3, 1)),
        ([12, 8, 12], [0, 0, 0, 8], {"peak": 80.0}, None),  # the lab's link has never carried that much
        ([12, 8, 12], [0, 0, 0, 8], {"peak": 80.0, "floor": 1000.0}, (3, 1)),  # but it is far from full
        ([12, 12, 12], [0, 0, 0, 7], {"peak": 80.0, "floor": 1000.0}, None),
        ([12, 12, 8], [0, 0, 0, 8], {"peak": 80.0}, (3, 2)),  # next to the last stage, a card needs no more of it
        ([12, 0, 12], [0, 0, 0, 8], {"peak": 1.0}, (3, 1)),
        ([9, 9, 9], [0, 1, 0, 4], {}, (1, 3)),  # it gains nothing there, and takes the link
        ([15, 11, 15], [0, 1, 0, 4], {}, None),  # its stage would become the slowest
        ([10, 10, 12], [0, 1, 0, 4], {}, None),  # the first stage may only have had a bad round
    ],
)
def test_a_card_works_among_homes_only_if_the_whole_run_gains(homes, cards, changes, move):
    context = open_run(homes, cards, **changes)
    found = context.placement.priority_move(context.view.peers, spent=False, left_out=())
    assert (found and (found.source, found.target)) == move


@pytest.mark.parametrize(("large_stages", "target"), [({0}, 0), (set(), None)])
def test_a_card_comes_to_a_large_stage_whose_homes_are_left_out_of_the_round_under_way(large_stages, target):
    context = open_run([1], [0, 4])
    context.setup = replace(context.setup, large_stages=frozenset(large_stages))
    homes = context.decision.contributors
    ready = context.view.peers - homes
    assert context.placement.priority_move(ready, spent=True, left_out=()) is None, (
        "one that is only out of reach may return"
    )
    found = context.placement.priority_move(ready, spent=True, left_out=homes)
    assert (found and found.target) == target


@pytest.mark.parametrize(("transit_s", "target"), [(0.0, None), (2.0, 0)])
def test_a_home_moves_to_a_stage_that_long_trips_hold_back(transit_s, target):
    context = open_run([2, 10], [0, 0, 5], max_in_flight=23)
    context.speeds.learn({"home0.0": 50.0, "home0.1": 50.0, "home1.0": 20.0})
    context.speeds.transit_s = transit_s
    found = due_move(context, context.view.peers)
    assert (found and found.target) == target
