"""Routes of microbatches: in proportion to tokens/s, through replicas that have counted them, and past silent ones."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.steps.shared.route_choice import RouteChoice

NONE = ("", "")
"""No replica of either stage has the microbatch."""


def choice(stages: tuple[str, ...] = ("ab", "cd"), origins: str = "ab", **fields: Any) -> RouteChoice:
    """Workers are single letters, all as fast as each other and reachable, unless `fields` says something else."""
    workers = "".join(stages)
    values: dict[str, Any] = {
        "speeds": dict.fromkeys(workers, 1.0) | fields.pop("speeds", {}),
        "unreachable": dict.fromkeys(workers, ()) | fields.pop("unreachable", {}),
        "late": {},
        **fields,
    }
    return RouteChoice(stages, origins, **values)


@pytest.mark.parametrize(
    ("speeds", "shares"),
    [
        ({"a": 1.0, "b": 1.0}, {"a": 8, "b": 8}),
        ({"a": 5.0, "b": 3.0}, {"a": 10, "b": 6}),
        ({"a": 3.0, "b": 5.0}, {"a": 6, "b": 10}),
        ({"a": 2.0, "b": 1.0, "c": 1.0}, {"a": 8, "b": 4, "c": 4}),
    ],
    ids=str,
)
def test_microbatches_are_assigned_in_proportion_to_speed(speeds: dict[str, float], shares: dict[str, int]) -> None:
    one = choice(("".join(speeds),), "".join(speeds), speeds=speeds)
    found = Counter(one.choose(index, ("",))[1][0] for index in range(16))
    assert all(abs(found[peer] - share) <= 1 for peer, share in shares.items()), found


@settings(deadline=None, max_examples=60)
@given(st.lists(st.floats(0.5, 8.0), min_size=1, max_size=5), st.integers(1, 64))
def test_no_replica_finishes_later_than_another_one_would_with_two_more_microbatches(
    speeds: list[float], count: int
) -> None:
    known = dict(zip("abcde", speeds, strict=False))
    one = choice(("".join(known),), "".join(known), speeds=known)
    shares = Counter(one.choose(index, ("",))[1][0] for index in range(count))
    longest = max(share / known[peer] for peer, share in shares.items())
    assert longest <= min((shares[peer] + 2) / speed for peer, speed in known.items()) * (1 + 1e-9)


def test_each_origin_is_the_first_replica_and_feeds_all_replicas_of_the_next_stage() -> None:
    one = choice()
    routes = [one.choose(index, NONE) for index in range(16)]
    assert all(origin == replicas[0] for origin, replicas in routes)
    assert {replicas for _, replicas in routes} == {("a", "c"), ("a", "d"), ("b", "c"), ("b", "d")}


def test_a_first_replica_without_the_corpus_is_fed_by_the_least_loaded_origin() -> None:
    one = choice(origins="cd")
    assert Counter(one.choose(index, NONE)[0] for index in range(8)) == {"c": 4, "d": 4}
    near = choice(origins="cd", unreachable={"c": ("a", "b")})
    assert {near.choose(index, NONE)[0] for index in range(8)} == {"d"}, "c reaches no replica of stage 0"


def test_a_repeat_returns_to_the_replicas_that_have_the_microbatch() -> None:
    one = choice()
    assert [one.choose(index, ("b", "c"))[1] for index in range(6)] == [("b", "c")] * 6, "whatever the load"
    assert {one.choose(index, ("", "d"))[1] for index in range(4)} == {("a", "d")}, "b has enough to do"


def test_a_replica_that_is_no_worker_any_more_is_replaced_and_the_rest_of_the_route_stays() -> None:
    one = choice()
    assert {one.choose(index, ("x", "d"))[1] for index in range(8)} == {("a", "d"), ("b", "d")}


def test_a_late_replica_gets_work_only_if_its_stage_has_no_better_one() -> None:
    one = choice(late={"c": 1})
    assert {one.choose(index, ("", "c"))[1][1] for index in range(8)} == {"d"}, "although c may have it"
    assert {choice(late={"c": 2, "d": 1}).choose(index, NONE)[1][1] for index in range(8)} == {"d"}
    assert choice(("a", "c"), "a", late={"c": 1}).choose(0, NONE)[1] == ("a", "c")


def test_routes_that_are_in_use_count_as_work() -> None:
    one = choice()
    for _ in range(8):
        one.take("a", ("a", "c"))
    assert {one.choose(index, NONE) for index in range(6)} == {("b", ("b", "d"))}


@pytest.mark.parametrize("holders", [NONE, ("a", "c"), ("b", "d")])
def test_all_replicas_of_a_route_reach_the_next_one(holders: tuple[str, ...]) -> None:
    unreachable = {"a": ("c",), "d": ("b",)}
    one = choice(unreachable=unreachable)
    for index in range(8):
        _, replicas = one.choose(index, holders)
        assert all(b not in unreachable.get(a, ()) and a not in unreachable.get(b, ()) for a, b in pairwise(replicas))


@pytest.mark.parametrize(
    ("fields", "route"),
    [
        ({}, ("a", "d")),
        ({"late": {"d": 1}}, ("a", "c")),
        ({"late": {"c": 1, "d": 1}}, ("a", "d")),
        ({"unreachable": {"d": ("a",)}}, ("a", "c")),
    ],
    ids=str,
)
def test_a_slow_link_is_used_only_if_the_other_way_is_cut_or_late(
    fields: dict[str, Any], route: tuple[str, str]
) -> None:
    assert choice(["a", "cd"], "a", slow_links={"a": {"c"}}, **fields).choose(0, ("a", "c")) == ("a", route)
