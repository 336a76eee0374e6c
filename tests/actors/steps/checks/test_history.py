"""Unusual values and repeated results are a reason for a check."""

from __future__ import annotations

import math

import pytest

from actors.steps.checks.history import Losses, Repeats, Sizes, Turns
from actors.steps.consensus.evidence import SignedAnswer


@pytest.mark.parametrize(
    ("kind", "usual", "unusual"),
    [
        (Sizes, [0.05, 0.5], [0.0, 10.0, math.nan]),
        (Losses, [0.0, 0.3], [1.0, math.nan]),
        (Turns, [0.0, 0.4], [1.0, 2.0]),
    ],
)
def test_values_are_judged_by_those_before(kind, usual, unusual) -> None:
    history = kind()
    for value in [0.1, 0.2] * 4:
        history.add(value)
    assert not any(map(history.is_unusual, usual)) and all(map(history.is_unusual, unusual))


def test_a_result_may_only_come_again_for_the_same_microbatch() -> None:
    repeats = Repeats()
    answers = [SignedAnswer("a", 3, index, 0, 0, (b"",), b"result") for index in (0, 0, 1)]
    assert [repeats.is_repeat(answer) for answer in answers] == [False, False, True]
