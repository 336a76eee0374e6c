"""The profiles as docs/membership.md lists them, and the values that grow with the mesh."""

from __future__ import annotations

from pathlib import Path

import pytest

from actors.membership.state.profile import MEMBERSHIP_PROFILES, MembershipProfile
from tests.actors.membership.support.helpers import LAN

WAN = MEMBERSHIP_PROFILES["wan"]


@pytest.mark.parametrize(
    ("name", "interval", "timeout", "probe", "suspicion", "refused"),
    [("lan", 0.5, 0.5, 1.0, 3.6, 1.0), ("local", 1.0, 1.0, 2.0, 10.0, 1.5), ("wan", 2.0, 1.5, 4.0, 10.0, 3.0)],
)
def test_profile_times_match_the_documentation(
    name: str, interval: float, timeout: float, probe: float, suspicion: float, refused: float
) -> None:
    profile = MEMBERSHIP_PROFILES[name]
    assert profile.name == name
    assert (profile.probe_interval_s, profile.ack_timeout_s, profile.probe_timeout_s) == (interval, timeout, probe)
    assert (profile.suspicion_s, profile.refused_suspicion_s, profile.max_suspicion_factor) == (suspicion, refused, 3.0)


@pytest.mark.parametrize(
    ("name", "gossip", "fanout", "sync", "rejoin", "split", "leave"),
    [
        ("lan", 0.2, 3, 30.0, 3.0, 30.0, 1.0),
        ("local", 0.2, 3, 30.0, 3.0, 60.0, 1.0),
        ("wan", 0.3, 4, 60.0, 5.0, 90.0, 2.0),
    ],
)
def test_gossip_and_push_pull_times_of_each_profile(
    name: str, gossip: float, fanout: int, sync: float, rejoin: float, split: float, leave: float
) -> None:
    profile = MEMBERSHIP_PROFILES[name]
    assert (profile.gossip_s, profile.fanout, profile.push_pull_s) == (gossip, fanout, sync)
    assert (profile.rejoin_s, profile.diverged_s, profile.leave_s) == (rejoin, split, leave)
    assert profile.forget_s == 86_400.0


@pytest.mark.parametrize("profile", MEMBERSHIP_PROFILES.values(), ids=MEMBERSHIP_PROFILES.keys())
def test_every_profile_keeps_the_documented_limits(profile: MembershipProfile) -> None:
    assert profile.probe_timeout_s >= 2 * profile.ack_timeout_s, "helpers can answer within the same probe"
    assert profile.refused_suspicion_s < profile.suspicion_s
    assert (profile.confirmations, profile.indirect_probes) == (3, 3)
    assert (profile.retransmit_factor, profile.min_transmits, profile.max_awareness) == (4, 8, 8)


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


def test_the_table_of_the_documentation_has_the_times_of_the_profiles() -> None:
    page = (Path(__file__).parents[4] / "docs" / "membership.md").read_text()
    header, _, *rows = page[page.index("| profile |") :].partition("\n\n")[0].replace("`", "").splitlines()
    settings = header.replace("|", " ").split()[1:-1]
    told = {row.split()[1]: [float(cell) for cell in row.split("|")[2:-2]] for row in rows}
    assert told == {name: [getattr(one, key) for key in settings] for name, one in MEMBERSHIP_PROFILES.items()}
