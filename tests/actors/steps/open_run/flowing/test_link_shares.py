"""Shares of an average by both directions of every link."""

from __future__ import annotations

import math
import random

import pytest

from actors.steps.open_run.flowing.link_shares import DOWN, UP, Party, SiteLoad, SiteRates, round_shares, whole_weights


def stage(home_up, lab_up, lab_down, home_down=100.0):
    return [Party(lab_up, lab_down, parts=0, holders=2), *[Party(home_up, home_down)] * 9]


def counted_s(parties, shares):
    """Follow each part and each sum over its two links."""
    up = [0.0] * len(parties)
    down = [0.0] * len(parties)
    for owner, share in enumerate(shares):
        for place, party in enumerate(parties):
            if place != owner:
                up[place] += party.parts * share
                down[owner] += party.parts * share
                up[owner] += share
                down[place] += share
    return max(max(sent / party.up, got / party.down) for party, sent, got in zip(parties, up, down, strict=True))


@pytest.mark.parametrize(
    ("parties", "least_s", "adds"),
    [
        (stage(250, 1000 / 7, 1000 / 7, 500), 0.0, False),
        (stage(20, 1000 / 7, 1000 / 7), 0.0, True),
        (stage(20, 1000 / 7, 100 / 7), 0.0, False),
        (stage(20, 100 / 7, 1000 / 7), 0.0, False),
        (stage(20, 1000 / 7, 1000 / 7), 0.09, False),
        (stage(20, 1000, 1000)[:3], 0.0, False),
    ],
    ids=["fibre", "thin homes", "thin downlink", "thin uplink", "slow hosts", "two parts"],
)
def test_holders_add_only_where_that_shortens_the_average(parties, least_s, adds):
    (found,) = round_shares([parties], least_s)
    assert (found.holders_add, found.shares[0] > 0) == (adds, adds)
    assert found.seconds == pytest.approx(counted_s(parties, found.shares))
    if adds:
        assert found.seconds < 0.8 * counted_s(parties, [0, *[1 / 9] * 9])


def test_holders_leave_the_link_to_the_stage_that_takes_longest():
    found = round_shares([stage(20, 150, 150), stage(40, 150, 150)])
    assert [one.holders_add for one in found] == [True, False]
    found = round_shares([stage(20, 150, 150), [*stage(20, 150, 150), Party(5, 100)]])
    assert not any(one.holders_add for one in found)


def test_a_thin_downlink_adds_nothing_and_an_idle_listener_holds_nobody_up():
    parties = [Party(250, 40), Party(math.inf, math.inf, parts=0), *[Party(250, 500)] * 3]
    (found,) = round_shares([parties])
    assert whole_weights(parties, found.shares, [1, 0, 1, 1, 1]) == (0, 0, 1, 1, 1)
    assert found.seconds == pytest.approx(1 / 40)


def test_no_other_shares_are_faster():
    rng = random.Random(1)
    for _ in range(30):
        parties = [Party(rng.uniform(1, 9), rng.uniform(1, 9), rng.choice([1, 1, 2])) for _ in range(rng.randint(3, 5))]
        (found,) = round_shares([parties])
        assert sum(found.shares) == pytest.approx(1)
        for _ in range(20):
            other = [rng.random() ** 3 for _ in parties]
            assert found.seconds <= 1.001 * counted_s(parties, [share / sum(other) for share in other])


def test_a_sites_rate_follows_what_averages_have_moved():
    up, _ = SiteRates().of("site-lab", 0, 100.0)
    believed = []
    for seen, was_late in [(100, False), (10, False), (40, True), (0, True), (0, False), (60, False)]:
        up.averaged(seen, was_late=was_late)
        believed.append(round(up.believed))
    assert believed == [125, 125, 50, 51, 52, 75]
    assert (up.within(10.0), up.within(1000.0)) == (75, 75)
    assert SiteRates().of("site-lab", 0, 100.0)[0].within(10.0) == 10


@pytest.mark.parametrize(("too_slow", "believed"), [((), [100, 50]), ([UP], [5, 100])])
def test_a_late_average_only_halves_the_busiest_direction_unless_most_homes_name_the_cause(too_slow, believed):
    rates = SiteRates().of("site-lab", 0, 100.0)
    SiteLoad(frozenset(), rates, (80.0, 100.0), True, DOWN).averaged(20.0, was_late=True, too_slow=too_slow)
    assert [rate.believed for rate in rates] == believed
