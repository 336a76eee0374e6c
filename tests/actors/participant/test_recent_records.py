"""The commit records that a participant keeps are bounded in bytes."""

from __future__ import annotations

import pickle

import pytest

from actors.participant.event_log import MAX_RECORD_BYTES, MIN_RECORDS, EventLog
from benchmarks.soak.command import reachable_bytes
from benchmarks.soak.recorded_run import RecordedRun
from tests.actors.steps.support.builders import commit_record


@pytest.mark.slow
def test_the_records_of_sixteen_members_stay_within_the_bytes_and_a_poll_gets_the_newest():
    log, run = EventLog("ada"), RecordedRun()
    for _ in range(700):
        log.records.append(pickle.loads(pickle.dumps(run.next().record)))
    assert MAX_RECORD_BYTES / 2 < reachable_bytes(log.records) < MAX_RECORD_BYTES
    assert [record.step for record in log.news(None, 0, 0, 0, 0).records] == list(range(700 - len(log.records), 700))
    assert [record.step for record in log.news(None, 0, 698, 0, 0).records] == [698, 699]


def test_of_very_large_records_some_are_always_kept():
    log, counted = EventLog("ada"), {"ada": list(range(100_000))}
    for step in range(2 * MIN_RECORDS):
        log.records.append(commit_record(step, counted=counted))
    assert len(log.records) == MIN_RECORDS
