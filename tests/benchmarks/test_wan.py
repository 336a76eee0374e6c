"""The wide-area benchmark in virtual time, with small steps."""

from __future__ import annotations

import pytest

from benchmarks.testbed.virtual_steps import STEPS
from benchmarks.wan.unlike_machines import efficiency
from benchmarks.wan.virtual_runs import VirtualRuns
from benchmarks.wan.wan_run import COMMON, RUNS, WanRun

SMALL = [*COMMON, "train.num_microbatches=8", "train.microbatch_size=1", "train.seq_len=32"]


def measured(name: str, *settings: str) -> WanRun:
    with VirtualRuns() as runs:
        return runs.measure([*SMALL, *RUNS[name], *settings])


@pytest.mark.slow
def test_a_run_over_slow_links_takes_as_long_as_its_bytes_and_waits_for_them() -> None:
    run = measured("dense")
    assert (run.bytes_per_token, run.step_tokens) == (1024, 256)
    assert run.seconds > 256 * 512 * 8 / 1e6, "1 Mbit/s in each direction"
    assert run.overlap < 0.8


@pytest.mark.slow
def test_a_run_without_limits_takes_as_long_as_its_devices_compute() -> None:
    run = measured("unlimited")
    assert run.seconds > 256 / 1200
    assert run.waited_s == 0 and run.overlap == 1
    assert measured("unlimited, 1f1b").seconds > run.seconds


@pytest.mark.slow
def test_no_run_is_faster_than_the_bound_of_its_machines() -> None:
    assert STEPS > 2 and 0.1 < efficiency([*SMALL, "codec.forward=int4", "codec.backward=int4"], 0) < 1
