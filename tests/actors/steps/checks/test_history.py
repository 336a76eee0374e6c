"""Unusual values and repeated results are a reason for a check."""

from __future__ import annotations

import math

import numpy as np
import pytest

from actors.steps.checks.usual_values import Losses, Repeats, Sizes, Turns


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
    messages = [((np.arange(999.0), np.array([index])), (3, index)) for index in (0, 0, 1)]
    assert [repeats.is_repeat(*message) for message in messages] == [False, False, True]
