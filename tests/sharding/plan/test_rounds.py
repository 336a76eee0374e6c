"""The arithmetic of local steps. The references import these functions, so the values here are worked out apart."""

from __future__ import annotations

import pytest

from sharding.config import AveragingConfig
from sharding.plan.rounds import outer_rule, stage_clip_factor


@pytest.mark.parametrize(
    ("norm", "limit", "stages", "factor"),
    [
        (10.0, 1.0, 4, 0.05),  # four stages with a norm of 0.5 have the norm 1 together
        (8.0, 6.0, 9, 0.25),  # nine with 2 have 6
        (0.8, 1.0, 4, 0.625),  # it is below the limit of the model, and above that of a stage
        (0.4, 1.0, 4, 1.0),
        (4.0, 1.0, 1, 0.25),
        (0.0, 1.0, 4, 1.0),
        (99.0, 0.0, 4, 1.0),  # a limit of 0 turns clipping off
    ],
)
def test_clipped_stages_together_have_the_norm_of_the_limit(norm, limit, stages, factor) -> None:
    assert stage_clip_factor(norm, limit, stages) == pytest.approx(factor, rel=1e-5)


@pytest.mark.parametrize(
    ("interval", "length", "rate", "momentum"),
    [
        (32, 1, 1.0, 0.0),
        (32, 6, 0.8, 0.3),  # a third of the way from 1 step to 16
        (32, 16, 0.4, 0.9),
        (32, 32, 0.4, 0.9),
        (5, 3, 0.7, 0.45),  # half of the way from 1 step to 5
    ],
)
def test_a_short_round_lies_between_the_plain_mean_and_the_outer_step(interval, length, rate, momentum) -> None:
    averaging = AveragingConfig(interval, outer_lr=0.4, outer_momentum=0.9)
    assert outer_rule(averaging, length) == pytest.approx((rate, momentum))
