"""How the times of a profile relate, and the values that grow with the mesh."""

from __future__ import annotations

import pytest

from actors.membership.state.profile import MEMBERSHIP_PROFILES, MembershipProfile
from tests.actors.membership.support.helpers import LAN

WAN = MEMBERSHIP_PROFILES["wan"]


@pytest.mark.parametrize("profile", MEMBERSHIP_PROFILES.values(), ids=MEMBERSHIP_PROFILES.keys())
def test_every_profile_leaves_time_for_indirect_probes(profile: MembershipProfile) -> None:
    assert profile.probe_timeout_s >= 2 * profile.ack_timeout_s, "helpers can answer within the same probe"
    assert profile.refused_suspicion_s < profile.suspicion_s


@pytest.mark.parametrize(
    ("members", "tellings"),
    [
        (1, 8),  # 4 * log10(2) = 1.2
        (12, 8),  # 4 * log10(13) = 4.5
        (99, 8),  # 4 * log10(100) = 8
        (100, 9),  # 4 * 2.0043 = 8.02
        (300, 10),  # 4 * 2.4786 = 9.91
        (999, 12),  # 4 * 3
        (1000, 13),  # 4 * 3.0004
        (5000, 15),  # 4 * 3.6991 = 14.80
    ],
)
def test_a_broadcast_is_sent_four_times_the_logarithm_and_at_least_eight_times(members: int, tellings: int) -> None:
    assert LAN.max_transmits(members) == tellings


@pytest.mark.parametrize(
    ("members", "factor"),
    [(1, 1), (32, 1), (33, 2), (64, 2), (65, 3), (128, 3), (129, 4), (1000, 6), (1024, 6), (1025, 7)],
)
def test_the_push_pull_interval_grows_with_each_doubling_above_32_members(members: int, factor: int) -> None:
    """ceil(log2 n - 5) + 1: at 64 members 6 - 5 + 1 = 2, at 65 a little more than 1, so 3; at 1000 ceil(4.97) + 1."""
    assert LAN.push_pull_interval(members) == 30.0 * factor
    assert WAN.push_pull_interval(members) == 60.0 * factor


@pytest.mark.parametrize(
    ("members", "seconds"),
    [(1, 3.0), (31, 3.0), (32, 3.0), (48, 4.5), (64, 6.0), (320, 30.0), (1000, 93.75)],
)
def test_the_whole_mesh_makes_at_most_32_attempts_in_rejoin_s(members: int, seconds: float) -> None:
    """64 members, each every 6 s: 64 / 6 = 32 / 3 a second."""
    assert LAN.rejoin_interval(members) == seconds
    assert members / LAN.rejoin_interval(members) <= 32 / LAN.rejoin_s
