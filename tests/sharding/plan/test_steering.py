"""The settings and samples of each step follow from the config and the decided changes."""

import json
from dataclasses import replace

import pytest

from sharding.config import OptimizerConfig
from sharding.plan.lr_schedule import learning_rate
from sharding.plan.steering import Change, History, Steering, moved_to
from sharding.sections import Sections
from sharding.train_config import TrainConfig

PLAIN = Steering.of(Sections(train=TrainConfig(steps=100, num_microbatches=4, microbatch_size=2)))


def change(step, **values):
    return Change(step, json.dumps({key.replace("__", "."): value for key, value in values.items()}), b"signed")


def test_wsd_warms_up_stays_and_decays_linearly_in_the_last_tenth_or_from_its_start():
    config = OptimizerConfig(lr=1.0, schedule="wsd", warmup_steps=4, min_lr_ratio=0.0)
    assert [learning_rate(config, step, 100) for step in (0, 3, 89, 94, 99, 150)] == [0.25, 1, 1, 0.5, 0, 0]
    early = OptimizerConfig(lr=1.0, schedule="wsd", warmup_steps=4, min_lr_ratio=0.2, decay_start=20)
    assert [learning_rate(early, step, 24) for step in (19, 21, 23)] == pytest.approx([1, 0.6, 0.2])


def test_samples_go_on_without_a_gap_when_the_step_size_changes_and_with_one_after_a_skip():
    steering = PLAIN.after([change(10, train__num_microbatches=6), Change(12, skipped=100)])
    assert [steering.sample_at(step) for step in (9, 10, 11, 12, 13)] == [72, 80, 92, 204, 216]
    assert [steering.at(step).train.num_microbatches for step in (9, 10)] == [4, 6]


def test_a_skip_keeps_its_samples_when_the_run_goes_back_before_it():
    steering = PLAIN.after([Change(12, skipped=24)])
    back = steering.rolled_back(10).rolled_back(5)
    assert [back.sample_at(step) for step in range(20)] == [steering.sample_at(step) for step in range(20)]
    assert back.changes[0].step == 5, "later changes follow it in the order of their steps"


def test_a_skip_keeps_its_samples_with_another_batch_size_and_through_a_checkpoint_before_it():
    back = PLAIN.after([Change(12, skipped=24), change(14, train__num_microbatches=5)]).rolled_back(5)
    wanted = [40, 50, 60, 70, 80, 120, 130]  # samples 96 to 119 are the skipped ones
    assert [back.sample_at(step) for step in range(5, 12)] == wanted
    history = History.from_text(back.history_at(7).to_text())
    resumed = replace(PLAIN, first_step=7, first_sample=back.sample_at(7), history=history)
    assert [resumed.sample_at(step) for step in range(7, 12)] == wanted[2:]
    assert not back.history_at(10).skips


def test_a_spike_before_a_skip_that_lies_ahead_leaves_both_out_once():
    back = PLAIN.after([Change(12, skipped=24)]).rolled_back(5)
    again = back.after([*back.changes, Change(6, skipped=16)])
    assert [again.sample_at(step) for step in range(5, 12)] == [40, 64, 72, 80, 88, 120, 128]
    beyond = back.after([*back.changes, Change(6, skipped=80)])
    assert [beyond.sample_at(step) for step in (6, 7)] == [128, 136]


def test_a_skip_that_an_earlier_release_has_moved_keeps_its_meaning():
    assert PLAIN.after([Change(5, skipped=24, moved=7)]).sample_at(5) == 40 + 24


def test_relative_steps_count_from_the_decided_step_also_after_a_rollback():
    changes = [change(30, train__steps="+10", optimizer__decay_start="+0")]
    assert PLAIN.after(changes).total_steps == 40
    moved = PLAIN.after(moved_to(moved_to(changes, 25), 20))
    assert (moved.total_steps, moved.newest.optimizer.decay_start) == (40, 30)


def test_an_end_that_was_passed_before_the_decision_leaves_one_step_for_the_last_checkpoint():
    assert PLAIN.after([change(30, train__steps=28)]).total_steps == 31


@pytest.mark.parametrize("text", ["[]", "{", '{"values": 1, "mixes": []}', '{"values": {}, "mixes": [1]}'])
def test_a_malformed_history_is_a_value_error(text):
    with pytest.raises(ValueError, match=r"\w"):
        History.from_text(text)
