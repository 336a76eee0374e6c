"""Unlike devices get shares of each layer by their speed."""

from __future__ import annotations

import pytest

from sharding.parallel.local_ranks import shares_by_speed


@pytest.mark.parametrize(
    ("speeds", "data_parallel", "shares"),
    [
        ([312e12, 312e12], 1, (1.0, 1.0)),
        ([100.0, 80.0], 1, (1.0, 1.0)),  # nearly as fast
        ([100.0, 79.0], 1, (1.3, 1.0)),
        ([10.0, 30.0, 20.0], 1, (1.0, 3.0, 2.0)),
        ([40.0, 20.0, 30.0, 10.0], 2, (3.0, 1.0)),  # ranks 0 and 2 hold the same slices, and so do 1 and 3
        ([20.0, 20.0, 10.0, 10.0], 2, (1.0, 1.0)),  # the second data parallel rank is slower as a whole
    ],
)
def test_shares_follow_the_slowest_device_with_the_same_slices(
    speeds: list[float], data_parallel: int, shares: tuple[float, ...]
) -> None:
    assert shares_by_speed(speeds, len(speeds) // data_parallel) == shares
