"""Participants at home, behind routers of all kinds, find the best path to each other. Nobody opens a port.

Each has its own machine, as far as the network is concerned. Between them are links without a run.
"""

from __future__ import annotations

import os
from itertools import permutations
from pathlib import Path

import pytest

from benchmarks.testbed.netlab.homes import introduce, participants
from benchmarks.testbed.netlab.lab import unavailable
from benchmarks.testbed.netlab.nat import DOUBLE, FULL_CONE, PORT_RESTRICTED, SYMMETRIC, change_address
from benchmarks.testbed.netlab.router import SiteConfig

WHY_NOT = unavailable(nat=True)
pytestmark = [
    pytest.mark.connected,
    pytest.mark.slow,
    pytest.mark.skipif(WHY_NOT is not None, reason=f"netlab: {WHY_NOT}"),
]

HOMES = {
    "ann": PORT_RESTRICTED,
    "bob": PORT_RESTRICTED,
    "cat": FULL_CONE,
    "dan": DOUBLE,
    "eve": SYMMETRIC,
    "fay": SYMMETRIC,
}
WITH_IPV6 = {"ann", "eve"}


def sites(homes: dict[str, str], far: str = "") -> list[SiteConfig]:
    tag = f"tsh{os.getpid() % 100000}"
    return [
        SiteConfig(
            name,
            f"{tag}-{name}",
            f"10.77.6.{number}",
            up_mbps=1e4,
            down_mbps=1e4,
            delay_ms=30.0 if name == far else 5.0,
            nat=nat,
            later=(f"10.77.6.{100 + number}",),
            ipv6=name in WITH_IPV6,
        )
        for number, (name, nat) in enumerate(homes.items(), start=1)
    ]


def expected_path(one: str, other: str) -> str:
    """A symmetric router uses another port for each destination, so it takes IPv6 or a full-cone router."""
    if {one, other} <= WITH_IPV6:
        return "punched"
    kinds = {HOMES[one], HOMES[other]}
    return "relayed" if SYMMETRIC in kinds and FULL_CONE not in kinds else "punched"


def test_routers_are_punched_where_possible_and_no_message_is_lost_or_repeated(tmp_path: Path) -> None:
    with participants(tmp_path, sites({"hub": "", **HOMES})) as found:
        homes = [found[name] for name in HOMES]
        introduce(list(found.values()))
        for one, other in permutations(homes, 2):
            one.wait("link", name=other.site.name, up=True)
            one.flow(other)
        for one, other in permutations(HOMES, 2):
            found[one].wait("link", name=other, up=True, state=expected_path(one, other))
        for one, other in permutations(homes, 2):
            flow = one.end_flow(other)
            assert flow["expected"] > 0
            assert (flow["lost"], flow["repeated"]) == (0, 0)
        for name, home in zip(HOMES, homes, strict=True):
            paths = {link["name"]: link["state"] for link in home.status()["links"]}
            assert paths == {"hub": "direct"} | {other: expected_path(name, other) for other in HOMES if other != name}


def test_a_relay_that_dies_is_replaced_and_a_home_may_change_its_address(tmp_path: Path) -> None:
    places = sites({"hub": "", "spare": "", "eve": SYMMETRIC, "fay": SYMMETRIC}, far="spare")
    with participants(tmp_path, places) as found:
        hub, spare, eve, fay = found.values()
        introduce([hub, eve, fay])  # so the hub is their relay
        for home, other in permutations((eve, fay)):
            home.wait("link", name=other.site.name, up=True, state="relayed")
        introduce([hub, spare, eve, fay])
        for home in (eve, fay):
            home.wait("link", name="spare", up=True)
        for fault in (hub.kill, lambda: change_address(eve.site, *eve.site.later)):
            for home, other in permutations((eve, fay)):
                home.flow(other)
                home.status()  # the flow has begun
            fault()
            for home, other in permutations((eve, fay)):
                flow = home.end_flow(other)
                assert (flow["lost"], flow["repeated"]) == (0, 0)
                lost = {event["peer"] for event in home.events if event["event"] == "lost"}
                assert lost <= {hub.peer["peer_id"]}, "its messages would be lost"
