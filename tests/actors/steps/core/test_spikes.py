"""What counts as a spike of the loss."""

import math
import random

import pytest

from actors.steps.core.spikes import LossHistory


def history(losses):
    known = LossHistory()
    for step, loss in enumerate(losses):
        known.add(step, loss)
    return known


@pytest.mark.parametrize("loss", [4.0, math.inf, math.nan])
def test_a_jump_is_a_spike_also_in_the_middle_of_a_round(loss):
    assert history([2.0, 2.02] * 6).spike([2.0, loss, 2.0])[1] == pytest.approx(2.0, abs=0.03)


def test_noisy_losses_and_the_first_ones_are_no_spikes():
    rng = random.Random(0)
    assert LossHistory().spike([2 + 4 * 0.97**step + rng.gauss(0, 0.1) for step in range(2000)]) is None
    assert history([2.0] * 3).spike([9.0]) is None


def test_losses_that_a_rollback_has_given_up_are_no_measure():
    known = history([2.0] * 8 + [9.0] * 8)
    known.forget_from(8)
    assert known.spike([9.0]) == (9.0, 2.0)
