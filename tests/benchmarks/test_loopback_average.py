"""The benchmark of an exact average, at a small size and without gloo."""

import pytest

from actors.steps.shared.arrays import SMALLEST_OFFLOADED
from benchmarks.averaging import loopback


@pytest.mark.slow
@pytest.mark.connected
def test_two_processes_get_the_right_sum_over_tls_with_the_help_of_threads():
    """A replica fails if its sum is wrong."""
    seconds = loopback.measure(16 * SMALLEST_OFFLOADED, 2, gloo=False, rounds=1)
    assert set(seconds) == {"average", "average_processor", "control_thread"}
