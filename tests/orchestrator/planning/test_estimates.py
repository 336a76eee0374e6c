"""The formula that chooses sizes of microbatches; all times are worked out by hand."""

from __future__ import annotations

import math

import pytest

from actors.transport.emulation.shaping import OVERHEAD
from orchestrator.planning.layouts.forecasts import estimate_seconds
from orchestrator.planning.layouts.placement import StageCost
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.connections import HomeConnection


def estimate(
    speeds: list[float], connection: HomeConnection, numbers: list[int], gradients: float = 0.0, extra_s: float = 0.0
) -> list[float]:
    """Two stages with these replicas each, 60 tokens, and two microbatches in flight at each replica."""
    participants = [
        PlannedParticipant(str(number), speed, connection=connection) for number, speed in enumerate(speeds)
    ]
    costs = [StageCost(1.0, 0.0, 2.0, 2.0, extra_s)] * 2
    groups = (tuple(range(len(speeds))),) * 2
    return list(estimate_seconds(participants, groups, costs, [gradients] * 2, 60, numbers, 2))


def test_the_busiest_device_decides_and_one_way_through_the_other_stages_is_added() -> None:
    # 6 microbatches take 1 s at each stage, and 3 take 2 s.
    assert estimate([10.0], HomeConnection(), [6, 3]) == [6 + 1, 6 + 2]


def test_work_for_each_microbatch_makes_few_large_ones_faster() -> None:
    # 6 take 3 s each, and 3 take 4 s.
    assert estimate([10.0], HomeConnection(), [6, 3], extra_s=2.0) == [18 + 3, 12 + 4]


def test_a_microbatch_takes_its_time_on_the_slower_direction_of_the_connection() -> None:
    # 10 tokens have 20 bytes, which take 4 s down and 2 s up. Of a way of 2 * (1 + 4) s, two are under way at a time.
    assert estimate([10.0], HomeConnection(up=10.0, down=5.0), [6]) == [6 / 2 * 10 + 5]


def test_replicas_compute_in_proportion_to_their_speed() -> None:
    # The slow one gets 2 microbatches of 1 s, the fast one 5 of 1/3 s. One way takes 2 * 2/3 s on average.
    assert estimate([10.0, 30.0], HomeConnection(), [6]) == pytest.approx([5 / 2 * 4 / 3 + 2 / 3])


def test_delays_averaging_and_votes_are_added() -> None:
    # One way takes 2 s of work and four delays; the votes take seven delays.
    home = HomeConnection(up=1e9, down=1e9, delay_s=0.25)
    assert estimate([10.0], home, [6]) == pytest.approx([6 / 2 * 3 + 1.5 + 7 * 0.25])
    alone, averaged = (estimate([10.0, 10.0], home, [6], gradients=size)[0] for size in (0.0, 3e9))
    assert averaged - alone == pytest.approx(3.5), "each sends half of it, then the sum of the other half"


def test_a_rate_on_the_wire_is_less_for_tensors_and_zero_is_unlimited() -> None:
    assert HomeConnection.of_mbps(8 * OVERHEAD, 0.0, 20.0) == HomeConnection(pytest.approx(1e6), math.inf, 0.02)
    assert HomeConnection.of_mbps(0.8 * OVERHEAD, 8.0, 0.0).up == pytest.approx(1e5)
