"""Links at a `tessera relay`: they leave it where they can, and have parallel streams on each path."""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest

from actors.nat.relay import dialer, forwarding, relayed
from actors.nat.relay.forwarding import RelayBudget
from actors.nat.tunnel import speed
from actors.nat.tunnel.client import measure_relay
from actors.nat.tunnel.relay_pass import RelayPass
from actors.nat.tunnel.server import TunnelServer
from actors.transport.connections.sockets import address_of, connect
from actors.transport.links import lane, redial
from actors.transport.security.identity import Owner
from actors.transport.streams import stream_count
from actors.transport.streams.limits import MAX_RELAYED_STREAMS
from actors.transport.wire.schema import Lane
from orchestrator.run.doctor import line
from orchestrator.run.doctor.finding import Level
from orchestrator.run.doctor.greeting import Greeter
from tests.actors.transport.helpers import QUICK, RUN, Bulk, Node, chat, close, introduce, invite, soon, start
from tests.actors.transport.streams.test_streams import until

pytestmark = [pytest.mark.slow, pytest.mark.connected]
PATIENT = replace(QUICK, silence_s=60.0, redial_s=60.0, connect_s=120.0, handshake_s=30.0)
WIDE = replace(PATIENT, min_streams=2)
EITHER_DIALS = pytest.mark.parametrize("is_first", [True, False], ids=["the smaller id dials", "the larger id dials"])


@dataclass
class Club:
    """A relay, and two labs. The one that will dial is the `guest`."""

    address: str
    budget: RelayBudget
    server: TunnelServer
    host: Node
    guest: Node

    async def attach(self, *nodes: Node) -> None:
        for node in nodes:
            node.transport.listen_at_relay(self.address, is_host=node is self.host)
        await until(lambda: all(node.transport.relays for node in nodes))

    async def link(self, host_address: str, guest_address: str) -> None:
        """Let both advertise these addresses, and wait for their link."""
        for node, address in ((self.host, host_address), (self.guest, guest_address)):
            node.peer = replace(node.peer, address=address)
            node.transport.relayed.hidden = not address
        introduce(self.host, self.guest)
        await until(lambda: self.host.events.ups and self.guest.events.ups)

    def paths(self) -> set[str]:
        lanes = [
            one
            for node in (self.host, self.guest)
            for link in node.transport._links.values()
            for one in link.lanes.values()
        ]
        return {one.connection.path if one.live else "none" for one in lanes}

    def streams(self) -> list[int]:
        return [node.transport.links()[0].streams for node in (self.host, self.guest)]

    async def exchange(self, nbytes: int) -> int:
        """Send a tensor each way; return how many bytes the relay has passed on meanwhile."""
        before = self.budget.relayed_bytes
        values = np.random.default_rng(nbytes).integers(256, size=nbytes, dtype=np.uint8)
        for one, other in ((self.host, self.guest), (self.guest, self.host)):
            count = len(other.events.messages)
            await one.transport.send(other.peer.peer_id, Bulk(0), [values], deadline=soon())
            await other.events.message_count(count + 1)
            assert np.array_equal(other.events.messages[-1][2][0], values)
        return self.budget.relayed_bytes - before


@contextlib.asynccontextmanager
async def club_of(folder: Path, *, is_first: bool = True, profile=WIDE):
    owner = Owner.load_or_create(folder / "owner")
    names = sorted(("ann", "bob"), key=lambda name: invite(owner, folder, name).peer_id, reverse=not is_first)
    guest = await start(owner, folder, names[0], profile=profile)
    host = await start(owner, folder, names[1], profile=profile)
    RelayPass.of(host.identity).save(guest.identity.folder)
    budget = RelayBudget(math.inf, math.inf)
    server = TunnelServer(host.peer.peer_id, budget, lambda line: None)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(server.serve(listener))
        try:
            yield Club(address_of(listener.getsockname()), budget, server, host, guest)
            assert not host.events.downs and not guest.events.downs
        finally:
            await close(host, guest)
            serving.cancel()
            await asyncio.wait([serving])


@pytest.fixture(autouse=True)
def prompt(monkeypatch):
    monkeypatch.setattr(redial, "OTHER_DIALS_S", 0.05)
    monkeypatch.setattr(dialer, "_FIRST_PUNCH_S", 0.05)
    monkeypatch.setattr(dialer, "FIRST_RETRY_S", 0.5)


@pytest.fixture
def no_punching(monkeypatch):
    async def dropped(*arguments):
        return None

    monkeypatch.setattr(relayed, "punch", dropped)
    monkeypatch.setattr(relayed, "punch_one", dropped)


def keep_from_dialling(node: Node, monkeypatch) -> None:
    """Keep a node from making the first connections, so that the other one is sure to."""

    async def never(link, lane):
        await asyncio.sleep(0.05)
        return False

    monkeypatch.setattr(node.transport._dialer, "dial", never)


@EITHER_DIALS
@pytest.mark.parametrize("knows_relay", [True, False])
def test_a_host_that_was_dialled_at_the_relay_connects_to_the_labs_own_port(
    tmp_path, monkeypatch, no_punching, is_first, knows_relay
):
    async def run():
        async with club_of(tmp_path, is_first=is_first) as club:
            await club.attach(club.host, *[club.guest] * knows_relay)
            keep_from_dialling(club.host, monkeypatch)
            await club.link(club.address, club.guest.peer.address)
            await until(lambda: club.paths() == {"direct"} and club.streams() == [2, 2] and not club.budget.total)
            assert await club.exchange(3 << 20) == 0

    asyncio.run(run())


@EITHER_DIALS
def test_a_lab_that_was_called_connects_directly_if_only_it_may(tmp_path, monkeypatch, no_punching, is_first):
    async def run():
        async with club_of(tmp_path, is_first=is_first) as club:

            async def with_firewall(address, buffer, fallbacks):
                if address == club.host.peer.address:
                    raise TimeoutError
                return await connect(address, buffer)

            monkeypatch.setattr("actors.transport.dialer.connect", with_firewall)
            await club.attach(club.host, club.guest)
            keep_from_dialling(club.host, monkeypatch)
            await club.link(club.host.peer.address, club.guest.peer.address)
            await until(lambda: club.paths() == {"direct"} and not club.budget.total)
            await chat(club.host, club.guest, "directly")

    asyncio.run(run())


@EITHER_DIALS
def test_both_may_find_a_direct_path_at_once_and_no_message_is_lost(tmp_path, monkeypatch, is_first):
    monkeypatch.setattr(dialer, "_FIRST_PUNCH_S", 0.0)

    async def run():
        for number in range(5):
            async with club_of(tmp_path / str(number), is_first=is_first, profile=PATIENT) as club:
                await club.attach(club.host, club.guest)
                keep_from_dialling(club.host, monkeypatch)
                await club.link(club.address, club.guest.peer.address)
                exchanges = 0
                while not exchanges or not club.paths() <= {"direct", "punched"}:
                    await club.exchange(1000)
                    exchanges += 1
                assert len(club.host.events.messages) == len(club.guest.events.messages) == exchanges

    asyncio.run(asyncio.wait_for(run(), 300))


@pytest.mark.parametrize("is_tunnelled", [True, False])
def test_labs_without_an_open_port_punch_their_link_and_its_streams(tmp_path, is_tunnelled):
    async def run():
        async with club_of(tmp_path) as club:
            await club.attach(club.host, club.guest)
            await club.link(club.address if is_tunnelled else "", "")
            await until(lambda: club.paths() == {"punched"} and club.streams() == [2, 2] and not club.budget.total)
            assert await club.exchange(3 << 20) == 0

    asyncio.run(run())


@pytest.mark.parametrize("is_tunnelled", [True, False])
def test_a_link_that_has_to_stay_at_the_relay_has_streams_there_and_says_so(tmp_path, no_punching, is_tunnelled):
    async def run():
        async with club_of(tmp_path, profile=replace(PATIENT, min_streams=32)) as club:
            await club.attach(club.host, club.guest)
            await club.link(club.address if is_tunnelled else "", "")
            await until(lambda: club.streams() == [MAX_RELAYED_STREAMS] * 2)
            assert await club.exchange(3 << 20) > 6 << 20
            assert [node.transport.links()[0].state for node in (club.host, club.guest)] == ["relayed"] * 2
            bulk = club.guest.transport._links[club.host.peer.peer_id].lanes[Lane.BULK]
            assert bulk.bundle.sender._payloads == 1 and club.streams() == [MAX_RELAYED_STREAMS] * 2

    asyncio.run(run())


@pytest.mark.parametrize("is_tunnelled", [True, False])
def test_streams_leave_places_at_the_relay_for_other_links(tmp_path, monkeypatch, no_punching, is_tunnelled):
    monkeypatch.setattr(forwarding, "MAX_PER_CALLER", 8)
    monkeypatch.setattr(dialer, "FIRST_RETRY_S", 3600.0)

    async def run():
        async with club_of(tmp_path, profile=replace(PATIENT, min_streams=8)) as club:
            keep_from_dialling(club.host, monkeypatch)
            await club.attach(club.host, club.guest)
            await club.link(club.address if is_tunnelled else "", "")
            await until(lambda: sum(club.streams()) >= 4)
            await club.exchange(3 << 20)
            caller = "127.0.0.1" if is_tunnelled else club.guest.peer.peer_id
            assert club.budget.connections(caller) == 6 and club.budget.has_room(caller, 400, is_stream=False)

    asyncio.run(run())


def test_a_relay_under_a_second_name_is_tried_once(tmp_path, no_punching):
    async def run():
        async with club_of(tmp_path, profile=PATIENT) as club:
            alias = club.address.replace("127.0.0.1", "localhost")
            club.guest.transport.known.add(alias, club.host.peer.peer_id)
            await club.attach(club.host)
            await club.link(club.address, "")
            await until(lambda: alias in club.guest.transport.known.shared and club.paths() == {"relayed"})
            await chat(club.host, club.guest, "still relayed")

    asyncio.run(run())


def test_a_sender_takes_streams_for_a_window_that_its_kernel_cannot_see(tmp_path, monkeypatch, no_punching):
    """As behind a proxy, its connection ends nearby. Only its pings show how far the peer is."""
    monkeypatch.setattr(stream_count, "FAST_BYTES_PER_S", math.inf)
    monkeypatch.setattr(stream_count, "FULL_WINDOW_BYTES", 1 << 10)  # however busy this machine is
    monkeypatch.setattr(stream_count, "SAMPLE_BYTES", 1 << 20)
    monkeypatch.setattr(lane, "shortest_round_trip_s", lambda sock: 0.0)

    async def run():
        async with club_of(tmp_path, profile=replace(PATIENT, max_streams=2)) as club:
            await club.link(club.host.peer.address, "")
            await until(lambda: all(node.transport.links()[0].rtt_s for node in (club.host, club.guest)))
            async with asyncio.timeout(60):
                while club.streams() != [2, 2]:
                    await club.exchange(4 << 20)

    asyncio.run(run())


def test_the_doctor_measures_a_relay_by_what_it_passes_on_and_with_a_links_streams(tmp_path, monkeypatch):
    monkeypatch.setattr(speed, "SIZES", (1 << 16,))
    monkeypatch.setattr(speed, "FULL_WINDOW_BYTES", 0)
    copy = forwarding._copy
    copies = []
    monkeypatch.setattr(forwarding, "_copy", lambda *given: copies.append(given) or copy(*given))

    async def run():
        async with club_of(tmp_path) as club:
            await measure_relay(club.address, club.guest.identity)
            await until(lambda: not club.budget.total)
            assert len(copies) == 2 * (1 + MAX_RELAYED_STREAMS)
            assert club.budget.relayed_bytes == pytest.approx(len(copies) << 16, rel=0.01)

    asyncio.run(run())


def test_the_doctor_measures_the_line_to_a_host_through_its_relay(tmp_path, monkeypatch):
    monkeypatch.setattr(line, "BYTES_OF_ONE", 1 << 20)
    monkeypatch.setattr(line, "BYTES_OF_SEVERAL", 1 << 20)
    monkeypatch.setattr(line, "FULL_WINDOW_BYTES", -1)
    connect = line.LineMeter._connect
    dials = []
    monkeypatch.setattr(
        line.LineMeter, "_connect", lambda meter, sends: dials.append(sends) or connect(meter, sends=sends)
    )
    monkeypatch.setattr(line, "shortest_round_trip_s", lambda sock: pytest.fail("it ends at the relay"))

    async def run():
        async with club_of(tmp_path) as club:
            club.host.transport._streams._line_tests._is_allowed = lambda: True
            await club.attach(club.host)
            greeter = Greeter(club.guest.identity, RUN, "guest")
            (finding,) = await asyncio.to_thread(list, line.check_line(greeter, club.address))
            assert finding.level is Level.GOOD and club.budget.relayed_bytes > 2 << 20
            assert dials.count(True) == dials.count(False) == 1 + MAX_RELAYED_STREAMS

    asyncio.run(run())
