"""The CPU usage that benchmarks state beside their figures."""

from __future__ import annotations

import pytest

from benchmarks.testbed.cpu_usage import CpuInterval, CpuUsage


def test_the_start_and_the_end_of_a_run_do_not_count_for_its_steps() -> None:
    usage = CpuUsage()
    usage.intervals = [CpuInterval(ended, idle_s, 2.0) for ended, idle_s in enumerate([0, 0, 1, 2, 0, 1.5])]
    reports = [{"steps": [{"time": time} for time in times]} for times in ([1, 2, 3], [4.5, 5.5])]
    assert usage.busy_share == pytest.approx(7.5 / 12)
    assert usage.busy_share_in_steps(reports) == pytest.approx(1.5 / 6)
    assert usage.busy_share_in_steps([{"steps": []}]) == 0


def test_each_time_that_it_is_entered_is_measured_however_short() -> None:
    usage = CpuUsage()
    for entered in (1, 2):
        with usage:
            pass
        assert len(usage.intervals) >= entered and 0 <= usage.busy_share <= 1
