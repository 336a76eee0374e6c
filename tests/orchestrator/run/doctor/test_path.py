"""What a machine at home learns about its router from the participants of a run, and whether it gets a port."""

from __future__ import annotations

import contextlib
import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from actors.transport.gossip.access_link import SpeedTests
from benchmarks.testbed.netlab.lab import ROOT, inside, lab, unavailable
from benchmarks.testbed.netlab.nat import PORT_RESTRICTED, SYMMETRIC, mapping_ports
from orchestrator.run.doctor.finding import Level
from orchestrator.run.doctor.path import Observation, PathSpeed, check_path, check_speed
from tests.actors.transport.helpers import RUN
from tests.integration.test_homes import sites
from tests.orchestrator.cli.joining.test_failures import ticket

SEEN = Observation(("192.168.1.2", 5000), ("203.0.113.5", 5000), 0.2, 0.03, 1448)
OTHER_PORT = replace(SEEN, outside=("203.0.113.5", 6000))
WHY_NOT = unavailable(nat=True) or (None if shutil.which("miniupnpd") else "needs the package miniupnpd-nftables")
MAP_AND_RENEW = """
from actors.nat.port_mapping import map_by_nat_pmp, map_by_pcp
for mapper in (map_by_pcp, map_by_nat_pmp):
    print(mapper(7001, 600), mapper(7001, 600))
    mapper(7001, 0)
"""
HUB = """
import asyncio, pathlib, sys
from tests.actors.transport.gossip.gossiping import talkers
from actors.transport.security.identity import Owner
async def main(folder):
    async with talkers(folder, "a", "b", owner=Owner.load_or_create(folder / "owner"), host=sys.argv[2]) as found:
        print(*(one.address.removeprefix("tcp:") for one in found), flush=True)
        await asyncio.to_thread(sys.stdin.read)
asyncio.run(main(pathlib.Path(sys.argv[1])))
"""


@pytest.mark.parametrize(
    ("seen", "level", "text"),
    [
        ([replace(SEEN, outside=SEEN.inside)], Level.GOOD, "no NAT"),
        ([SEEN], Level.GOOD, "one port for all"),
        ([OTHER_PORT, OTHER_PORT], Level.GOOD, "one port for all"),
        ([OTHER_PORT], Level.WARNING, "may be symmetric"),
        ([SEEN, OTHER_PORT], Level.WARNING, "is symmetric"),
        ([replace(SEEN, clock_ahead_s=-3600.0)], Level.WARNING, "3600 s behind"),
        ([SEEN, SEEN, replace(SEEN, clock_ahead_s=3600.0)], Level.GOOD, "differs by 0.2 s"),
        ([SEEN, replace(SEEN, segment_bytes=None)], Level.PROBLEM, "large ones do not"),
    ],
)
def test_what_observations_mean(seen: list[Observation], level: Level, text: str) -> None:
    assert [one.level for one in check_path(seen) if text in one.text] == [level]


@pytest.mark.parametrize(
    ("speed", "warned"),
    [
        (PathSpeed(20, 80, 0.001), []),
        (PathSpeed(1, 80, None), ["rates"]),
        (PathSpeed(20, 80, 0.05), ["loss"]),
        (None, ["rates"]),
    ],
)
def test_what_a_speed_means(speed: PathSpeed | None, warned: list[str]) -> None:
    assert [one.about for one in check_speed(speed) if one.level is Level.WARNING] == warned


def test_a_participant_gives_32_mebibytes_an_hour_to_speed_tests() -> None:
    tests = SpeedTests()
    assert sum(len(tests.answer(b"\1", second)) for second in range(3600)) == 32 << 20
    assert len(tests.answer(bytes(1000), 3600)) == 1
    tests.allowed = False
    assert not tests.answer(b"\1", 3600)


@pytest.mark.slow
@pytest.mark.skipif(WHY_NOT is not None, reason=f"netlab: {WHY_NOT}")
def test_homes_learn_their_kind_of_router_and_map_a_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hub, *homes = sites({"hub": "", "upnp": SYMMETRIC, "pmp": PORT_RESTRICTED, "none": PORT_RESTRICTED})
    homes = [replace(home, up_mbps=4.0, down_mbps=16.0) for home in homes]
    with lab(hub, *homes), contextlib.ExitStack() as stack:

        def start(namespace: str, *arguments: str) -> subprocess.Popen[str]:
            monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / namespace))
            command, pipe = inside(namespace, *arguments), subprocess.PIPE
            return stack.enter_context(subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, text=True))

        for home in homes[:2]:
            stack.enter_context(mapping_ports(home, tmp_path, upnp=home.name == "upnp"))
        addresses = next(start(hub.namespace, "-c", HUB, str(tmp_path), hub.address).stdout).split()
        text = ticket(tmp_path, *addresses, run_id=RUN).encode()
        doctor = ("-m", "orchestrator", "doctor", text, "mesh.map_port=true", "--json")
        doctors = [start(home.namespace, *doctor) for home in homes]
        upnp, pmp, none = (one.communicate()[0] for one in doctors)
        assert "is symmetric" in upnp and f"connect to this machine at {homes[0].address}" in upnp, upnp
        assert "one port for all" in pmp and f"connect to this machine at {homes[1].address}" in pmp, pmp
        assert "the router forwards no port (PCP: " in none, none
        up, down = map(float, re.findall(r"([\d.]+) Mbit/s", none))
        assert 0 < up < 2 * 4 and 0 < down < 2 * 16, none
        assert "of the packets had to be sent again" in none
        assert start(homes[1].namespace, "-c", MAP_AND_RENEW).communicate()[0].split() == ["7001"] * 4
        for home in homes[:2]:
            rules = subprocess.check_output(["ip", "netns", "exec", home.edge, "nft", "list table inet ports"])
            assert b"dport" not in rules, "the port is closed again"
