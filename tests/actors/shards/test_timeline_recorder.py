"""A step of any length becomes a bounded number of slices, each with what fills most of it."""

from __future__ import annotations

import math

import pytest

from actors.shards.profiler import TimelineRecorder
from actors.steps.consensus.commit_record import DeviceState, LineState, StepProfile, StepTimeline
from actors.steps.rounds.record_bounds import is_profile


def test_slices_double_until_the_step_fits_and_keep_what_was_recorded() -> None:
    recorder = TimelineRecorder(1000.0)
    recorder.add(DeviceState.UPDATE, 990.0, 1002.0)
    recorder.add(LineState.SENDING, 1001.0, 1004.0)
    recorder.add(LineState.RECEIVING, 1003.0, 1005.0)
    recorder.add(DeviceState.FORWARD, 1004.0, 1006.0)
    recorder.add(DeviceState.AVERAGING, 1100.0, 1300.0)
    found = recorder.timeline(1300.0)
    assert found == StepTimeline(1.0, "UU..FF" + "." * 94 + "A" * 200, ".ssbr" + "." * 295)
    assert recorder.timeline(1513.0).slice_s == 2.0, "512 slices at most"


def test_a_slice_has_its_longest_work_if_all_work_together_fills_half_of_it() -> None:
    recorder = TimelineRecorder(0.0)
    recorder.add(DeviceState.FORWARD, 0.0, 0.25)
    recorder.add(DeviceState.BACKWARD, 0.5, 0.875)
    recorder.add(DeviceState.WEIGHTS, 1.0, 1.375)
    assert recorder.timeline(400.0).devices[:2] == "B."


@pytest.mark.parametrize("seconds", [0.0, 1e-3, 0.5, 512.0, 1e7])
def test_voters_accept_the_timeline_of_a_step_of_any_length(seconds: float) -> None:
    recorder = TimelineRecorder(5.0)
    recorder.add(DeviceState.FORWARD, 5.0, 5.0 + seconds)
    assert is_profile(StepProfile(timeline=recorder.timeline(5.0 + seconds)))


@pytest.mark.parametrize(
    "timeline",
    [
        StepTimeline(1.0, "F" * 513, "." * 513),
        StepTimeline(1.0, "F", "." * 2),
        StepTimeline(1.0, "F", "€"),
        *(StepTimeline(slice_s, "F", ".") for slice_s in (0.0, -1.0, 1e300, math.nan)),
    ],
)
def test_voters_refuse_a_timeline_that_is_too_large_or_cannot_be_drawn(timeline: StepTimeline) -> None:
    assert not is_profile(StepProfile(timeline=timeline))
