"""The wide-area benchmark in virtual time, with small steps."""

from __future__ import annotations

import pytest

from benchmarks.testbed.virtual_steps import STEPS
from benchmarks.wan.replicas import ReplicaRuns, slow_uplink_gain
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


NARROW = ["model.intermediate_size=8", "model.num_layers=4", "train.microbatch_size=1", "train.seq_len=32"]


@pytest.mark.slow
def test_rounds_of_four_steps_with_four_bits_send_about_thirty_times_fewer_bytes() -> None:
    settings = [*NARROW, "train.num_microbatches=2", "averaging.interval=4", "codec.name=quantized"]
    assert 28 < ReplicaRuns(VirtualRuns().rounds, settings).bytes_ratio() < 4 * 32 / 4.25


@pytest.mark.slow
def test_a_home_with_a_slow_uplink_soon_owns_less_of_the_average() -> None:
    assert 1.25 < slow_uplink_gain(NARROW) < 1.6
