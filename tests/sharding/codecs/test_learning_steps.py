"""The steps from which `transform` learns."""

from __future__ import annotations

from itertools import pairwise

import pytest

from sharding.codecs.learning_steps import EXACT, collecting_share, collects_sums, predicts_gradients
from sharding.config import AveragingConfig


@pytest.mark.parametrize(("interval", "bits", "longest"), [(1, 32, 1), (1, 8, 8), (32, 32, 32), (32, 4, 512)])
def test_spans_grow_by_an_eighth_of_the_run_s_age_up_to_some_rounds(interval, bits, longest):
    averaging = AveragingConfig(interval, bits)
    steps = [step for step in range(8000) if collects_sums(averaging, step)]
    assert steps[:8] == list(range(8)) and steps[-1] - steps[-2] == longest
    assert all(later - step == min(longest, 1 + (step + 1) // 8) for step, later in pairwise(steps))
    assert collecting_share(averaging, 8000) == len(steps) / 8000


def test_gradients_are_not_predicted_if_the_first_rounds_are_long():
    assert predicts_gradients(EXACT) and predicts_gradients(AveragingConfig(32, 4))
    assert not predicts_gradients(AveragingConfig(32, growth=0)) and not predicts_gradients(
        AveragingConfig(8, growth=1)
    )
