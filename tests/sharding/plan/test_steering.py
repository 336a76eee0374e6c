"""The settings and samples of each step follow from the config and the decided changes."""

import json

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
