"""Hours, volume and pauses decide whether a participant may work."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

import pytest

from actors.limits.allowance import PAUSE, USAGE, Allowance
from actors.limits.config import LimitsConfig, hours_of


def at(hour: int, day: int = 17) -> datetime:
    return datetime(2026, 12, day, hour, 59)


@pytest.mark.parametrize(
    ("hours", "works"),
    [
        ("22-7", {22, 23, 0, 1, 2, 3, 4, 5, 6}),
        ("9-12", {9, 10, 11}),
        ("20-24", {20, 21, 22, 23}),
        ("0-1", {0}),
        ("", set(range(24))),
    ],
)
def test_it_works_in_the_given_hours(hours: str, works: set[int]) -> None:
    one = Allowance(LimitsConfig(hours=hours), None)
    assert {hour for hour in range(24) if not one.reason(at(hour))} == works


@pytest.mark.parametrize("text", ["", "7", "7-7", "0-24", "a-b", "22:30-7", "-1-5", "3-25"])
def test_other_texts_are_no_hours(text: str) -> None:
    with pytest.raises(ValueError, match="is no time of the day such as 22-7"):
        hours_of(text)


def test_the_volume_of_a_day_counts_over_restarts_and_ends_at_midnight(tmp_path: Path) -> None:
    limits = LimitsConfig(gb_per_day=2)
    first = Allowance(limits, tmp_path)
    first.spend(at(9), 1_200_000_000)
    first.spend(at(10), 1_500_000_000)
    assert not first.reason(at(10))
    second = Allowance(limits, tmp_path)
    second.spend(at(11), 500_000_000)
    assert second.reason(at(11)) == "it has sent 2 GB today"
    assert not second.reason(at(0, day=18))
    second.spend(at(0, day=18), 600_000_000)
    assert (tmp_path / USAGE).read_text() == '{"day": "2026-12-18", "sent": 100000000}'
    (tmp_path / USAGE).write_text("damaged")
    assert not second.reason(at(1, day=18))


def test_a_paused_machine_does_not_work(tmp_path: Path) -> None:
    one = Allowance(LimitsConfig(), tmp_path)
    assert not one.reason(at(3))
    (tmp_path / PAUSE).touch()
    assert "until `tessera resume`" in one.reason(at(3))


def test_own_and_relayed_traffic_together_keep_the_limit() -> None:
    assert [LimitsConfig(up_mbps=8).divide_uplink(rate) for rate in (0, 1, 1000)] == [(8, 0), (7, 1), (6, 2)]
    assert LimitsConfig().divide_uplink(1000) == (0, 1000)
