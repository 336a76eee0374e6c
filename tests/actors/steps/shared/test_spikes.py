"""What counts as a spike of the loss."""

import math
import random

import pytest

from actors.steps.shared.spikes import LossHistory


def history(losses):
    known = LossHistory()
    for step, loss in enumerate(losses):
        known.add(step, loss)
    return known


@pytest.mark.parametrize("loss", [4.0, math.inf, math.nan])
def test_a_jump_of_a_rounds_median_is_a_spike_and_one_bad_step_is_not(loss):
    known = history([2.0, 2.02] * 6)
    assert known.spike([loss])[1] == known.spike([loss, 2.0, loss])[1] == pytest.approx(2.0, abs=0.03)
    assert known.spike([2.0, loss, 2.0]) is None


def test_a_spike_that_begins_at_the_end_of_a_round_is_found_in_the_next():
    known = LossHistory()
    known.add_round(0, [2.0] * 9 + [9.0] * 7)
    assert known.spike([9.0] * 16)[0] == 9.0


def test_noisy_losses_and_the_first_ones_are_no_spikes():
    rng = random.Random(0)
    known = LossHistory()
    for step in range(2000):
        loss = 2 + 4 * 0.97**step + rng.gauss(0, 0.1)
        assert known.spike([loss]) is None
        known.add(step, loss)
    assert history([2.0] * 3).spike([9.0]) is None


def test_losses_that_a_rollback_has_given_up_are_no_measure():
    known = history([2.0] * 8 + [9.0] * 8)
    known.forget_from(8)
    assert known.spike([9.0]) == (9.0, 2.0)


def test_late_in_a_run_a_single_known_loss_shows_a_divergence_but_not_a_hard_batch():
    known = LossHistory({29: 1.04})
    assert known.spike([9.07]) == (9.07, 1.04)
    assert known.spike([2.0]) is None and known.spike([5.0], fine_tuning=True) is None


def test_the_losses_before_a_checkpoint_outlast_hundreds_of_steps_in_a_few_bytes():
    known = LossHistory()
    for step in range(399):
        known.add(step, 8 - step / 64)
        known.keep(step + 1, [200])
        known = LossHistory.unpacked(known.packed())
    assert len(known.packed()) < 400
    known.forget_from(200)
    assert known.between(0, 400) == {step: 8 - step / 64 for step in range(184, 200)}
    assert known.spike([5.0]) is None, "the loss of step 200 is far above that of step 398"


@pytest.mark.parametrize("data", [b"\1", b"\0\0\0\0\xff\xff", b"\0\0\0\0\1\0\xff\xff\xff\xff"])
def test_a_leaders_nonsense_is_no_history(data):
    assert LossHistory.unpacked(data).between(0, 2**32) == {}
