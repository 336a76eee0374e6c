"""Places and handshakes of connections without an identity are shared fairly between source addresses."""

from __future__ import annotations

import pytest

from actors.transport.connections.acceptor import (
    HANDSHAKES_PER_S,
    FairPlaces,
    FairRate,
    MemberSources,
    source_of,
)


@pytest.mark.parametrize(
    ("host", "source"),
    [
        ("10.0.0.7", "10.0.0.7"),
        ("::ffff:10.0.0.7", "10.0.0.7"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("fe80::1%eth0", "fe80::/64"),
    ],
)
def test_a_source_is_an_address_or_a_network_of_one_home(host: str, source: str) -> None:
    assert source_of(host) == source


def test_the_source_with_most_places_loses_its_oldest_one() -> None:
    places = FairPlaces[str](4, MemberSources())
    for entry in ("a1", "b1", "b2", "c1"):
        assert places.add(entry, entry[0]) is None
    assert places.add("b3", "b") == "b1"
    assert places.add("d1", "d") == "b2"
    assert places.add("d2", "d") == "d1", "of equal claims, the older entry goes"
    places.remove("a1")
    places.remove("a1")
    assert places.add("e1", "e") is None
    assert len(places) == 4


def test_members_keep_their_places_when_strangers_come() -> None:
    members = MemberSources()
    members.add("m")
    places = FairPlaces[str](8, members)
    assert [places.add(entry, "m") for entry in ("m1", "m2")] == [None, None]
    lost = [places.add(f"{number}", f"stranger {number}") for number in range(20)]
    assert lost == [None] * 6 + [f"{number}" for number in range(14)]


def test_an_address_of_a_member_cannot_take_all_places() -> None:
    members = MemberSources()
    members.add("m")
    places = FairPlaces[str](8, members)
    for number in range(8):
        places.add(f"m{number}", "m")
    assert places.add("new", "stranger") == "m0"


def begun(rate: FairRate, source: str, attempts: int, now: float) -> int:
    return sum(rate.take(source, now) for _ in range(attempts))


def test_one_source_may_begin_a_limited_number_of_handshakes() -> None:
    rate = FairRate(HANDSHAKES_PER_S, MemberSources())
    assert begun(rate, "eve", 1000, 0.0) == HANDSHAKES_PER_S
    assert begun(rate, "eve", 1000, 0.5) == HANDSHAKES_PER_S / 2
    assert begun(rate, "newcomer", 3, 0.5) == 3


def test_a_newcomer_is_served_while_many_sources_flood() -> None:
    rate = FairRate(HANDSHAKES_PER_S, MemberSources())
    total = sum(begun(rate, f"eve {number % 256}", 1, number / 1000) for number in range(10_000))
    assert total < 10 * HANDSHAKES_PER_S + 256 * 4, "so many for each second, and a few for each source at first"
    assert begun(rate, "newcomer", 3, 10.0) == 3


def test_only_sources_that_have_begun_nothing_for_two_seconds_are_forgotten() -> None:
    rate = FairRate(HANDSHAKES_PER_S, MemberSources())
    assert begun(rate, "ann", 1, 0.0) == 1
    begun(rate, "eve", 1000, 1.75)
    assert begun(rate, "eve", 1000, 2.25) == HANDSHAKES_PER_S / 2, "ann is forgotten, and what eve has begun is not"


def test_the_latest_sources_of_members_are_known() -> None:
    members = MemberSources()
    members.add("first")
    members.add("second")
    members.add("first")
    for number in range(1023):
        members.add(f"{number}")
    assert "first" in members and "second" not in members


def test_members_do_not_share_their_rate_with_strangers() -> None:
    members = MemberSources()
    members.add("m")
    rate = FairRate(HANDSHAKES_PER_S, members)
    for number in range(500):
        rate.take(f"eve {number}", 0.0)
    assert begun(rate, "m", 1000, 0.0) == HANDSHAKES_PER_S
