"""A replica's own speed."""

from __future__ import annotations

import pytest

from actors.steps.open_run.flowing.work import SpeedMeter
from actors.steps.pipeline.schedules import schedule_of
from actors.steps.shared.events import Computed
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from sharding.train_config import TrainConfig


@pytest.mark.parametrize(
    ("download_s", "senders_set_pace", "microbatch_s"), [(3.0, True, 2.0), (3.0, False, 3.0), (10.0, True, 5.0)]
)
def test_busy_senders_do_not_make_their_receiver_seem_slow(download_s, senders_set_pace, microbatch_s):
    meter = SpeedMeter(schedule_of(TrainConfig()))
    job = Job(JobKind.LOSS, 0, 0, Purpose.TRAIN, (), 1)
    meter.add(Computed(job, (), 1.0, 1.0, 2.0, download_s), senders_set_pace=senders_set_pace)
    assert meter.microbatch_s == microbatch_s
