"""How many bytes a link carries in a second."""

from __future__ import annotations

from actors.transport.links.link import INTERVALS, RateMeter


def test_the_rate_is_that_of_the_last_seconds() -> None:
    meter = RateMeter()
    assert meter.bytes_per_s == 0.0
    for tenth in range(11):
        meter.update(100 * tenth, tenth / 10)
    assert meter.bytes_per_s == 1000.0
    for second in range(2, 3 + INTERVALS):
        meter.update(1000, second)
    assert meter.bytes_per_s == 0.0
