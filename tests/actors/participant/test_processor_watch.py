"""A shortage of processors follows from the times that the system counts."""

from __future__ import annotations

from pathlib import Path

import pytest

from actors.participant.processor_watch import INTERVAL_S, ProcessorTimes, ProcessorWatch, read_times
from actors.run_events.base import RunEvent
from actors.run_events.participant import ProcessorsShort, ProcessorWait


def watched(shares: list[tuple[float, float]], throttled: float = 0.0) -> tuple[list[RunEvent], float]:
    """Events and final share of a process that runs and waits for these shares of each interval.

    Another of its threads waits all the time.
    """
    events: list[RunEvent] = []
    watch, ran, waited = ProcessorWatch("ann", "home", events.append), 0.0, 0.0
    for number, (runs, waits) in enumerate([(0.0, 0.0), *shares]):
        now, ran, waited = number * INTERVAL_S, ran + runs * INTERVAL_S, waited + waits * INTERVAL_S
        watch.take(now, ProcessorTimes({7: {7: (ran, waited), 8: (now / 1e4, now)}}, now * throttled))
    return events, watch.share


def test_a_shortage_is_told_once_and_its_sums_ever_more_rarely() -> None:
    (first, *sums), share = watched([(0.2, 0.7)] * 5000 + [(0.2, 0.0)] + [(0.2, 0.5)] * 2)
    assert (first, share) == (ProcessorsShort("ann", "home"), pytest.approx(0.5))
    assert sums[0] == ProcessorWait("ann", 4.0, 2.8)
    assert len(sums) < 40 and all(isinstance(one, ProcessorWait) for one in sums)
    assert sums[-1].fields()["short_s"] > 7500


@pytest.mark.parametrize(
    "shares",
    [[(0.8, 0.2)] * 9, [(0.01, 0.05)] * 9, [(0.2, 0.7), (0.2, 0.0)] * 9],
    ids=["busy", "nearly idle", "for moments"],
)
def test_not_every_wait_is_a_shortage(shares: list[tuple[float, float]]) -> None:
    assert watched(shares) == ([], 0.0)


def test_a_container_at_its_quota_is_short_of_processors_until_it_is_not() -> None:
    assert watched([(0.2, 0.0)] * 2, throttled=0.6)[1] == pytest.approx(0.6)
    assert watched([(0.2, 0.7)] * 3 + [(0.2, 0.0)])[1] == 0.0


def test_the_times_are_read_as_linux_writes_them(tmp_path: Path) -> None:
    assert read_times([7], tmp_path) == ProcessorTimes({}), "another system"
    files = {
        "proc/7/task/8/schedstat": "1500000000 250000000 12\n",
        "proc/self/cgroup": "1:name=systemd:/\n0::/pods/a\n",
        "sys/fs/cgroup/pods/a/cpu.stat": "usage_usec 9\nthrottled_usec 3000000\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    assert read_times([7, 9], tmp_path) == ProcessorTimes({7: {8: (1.5, 0.25)}}, 3.0)


@pytest.mark.parametrize(("ran", "waited", "is_rare"), [(0.01, 0.01, True), (0.01, 1.5, False), (1.0, 0.0, False)])
def test_an_idle_process_is_measured_rarely_but_a_starved_one_is_not(ran, waited, is_rare):
    watch = ProcessorWatch("ann", "home", lambda event: None)
    watch.take(0, ProcessorTimes({7: {7: (0, 0)}}))
    watch.take(INTERVAL_S, ProcessorTimes({7: {7: (ran, waited)}}))
    assert (watch.interval_s > INTERVAL_S) == is_rare
