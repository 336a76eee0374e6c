"""The interval of checkpoints that a config gets if it names none."""

import pytest

from orchestrator.config.loading import load


@pytest.mark.parametrize(
    ("settings", "interval"),
    [
        ([], 50),
        (["averaging.interval=32"], 64),
        (["averaging.interval=500"], 500),
        (["checkpoint.keep_every_n=1000"], 50),
        (["checkpoint.keep_every_n=1024"], 64),
        (["checkpoint.keep_every_n=30"], 30),
        (["checkpoint.keep_every_n=1000", "averaging.interval=8"], 40),
        (["checkpoint.keep_every_n=1009"], 50),
        (["checkpoint.interval=50", "averaging.interval=32", "checkpoint.keep_every_n=1024"], 50),
    ],
)
def test_checkpoints_cut_no_round_short_and_meet_each_milestone(settings, interval):
    assert load(None, settings).checkpoint.interval == interval
