"""Participants behind one router find each other, although its outside address does not lead back to them."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from actors.interface.listen_address import NOWHERE, ListenAddress
from actors.participant import process
from actors.participant.process import ParticipantProcess
from actors.transport.connections.sockets import address_of, connect
from actors.transport.security.identity import Owner
from actors.transport.wire import values
from orchestrator.club.guest import asked_to_dial_back
from tests.integration.test_large_mesh import until
from tests.integration.test_listen_in_lan import SPEC, listening
from tests.integration.test_participant_process import quick  # noqa: F401

HERE = "127.0.0.1"


@pytest.fixture(autouse=True)
def machine(quick: None, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    monkeypatch.setattr(process, "DRIVER_LEASE_S", 1e9)
    monkeypatch.setattr("ray.util.get_node_ip_address", lambda: HERE)


@pytest.fixture(params=[pytest.param("refuses", marks=pytest.mark.slow), "is silent"])
def outside(request: pytest.FixtureRequest) -> Iterator[Callable[[], ListenAddress]]:
    """Yield a function that returns an address whose advertised port behaves like that of such a router."""
    with contextlib.ExitStack() as sockets:

        def forwarded() -> ListenAddress:
            router = sockets.enter_context(socket.socket())
            router.bind((HERE, 0))
            if request.param == "is silent":  # the system drops further attempts while the queue is full
                router.listen(0)
                sockets.enter_context(socket.create_connection(router.getsockname()))
            return ListenAddress(HERE, 0, HERE, router.getsockname()[1])

        yield forwarded


def has_trained(one: ParticipantProcess) -> bool:
    return len(one.poll(0, 0, 0).records) > 1


async def restart_until_linked(*earlier: ParticipantProcess) -> None:
    """Replace all processes without a driver, as Ray does, and wait until each has a link to all others again."""
    await asyncio.gather(*(one.end() for one in earlier))
    again = [ParticipantProcess(one._spec, lambda: None) for one in earlier]
    for before, one in zip(earlier, again, strict=True):
        before._folder._lock.release()
        await one.come_back()
    await until(lambda: all(sum(link.up for link in one._tcp._links.values()) == len(again) - 1 for one in again))
    await asyncio.gather(*(one.end() for one in again))


@pytest.mark.slow
@pytest.mark.connected
def test_participants_of_one_site_train_and_meet_again_after_a_restart(tmp_path: Path, outside) -> None:
    owner = Owner.create(tmp_path / "owner")

    async def run() -> None:
        ann, bob = [await listening(owner, tmp_path / f"n{stage}", stage, address=outside()) for stage in (0, 1)]
        for one in (ann, bob):
            await one.start([ann.address(), bob.address()], ann.listening_at() | bob.listening_at())
        await until(lambda: has_trained(ann))
        assert {one.address for one in ann.status().participants} == {ann.address(), bob.address()}
        await restart_until_linked(ann, bob)

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.connected
def test_guests_in_the_home_of_the_host_reach_it_and_through_it_each_other(tmp_path: Path, outside) -> None:
    owner = Owner.create(tmp_path / "owner")

    async def run() -> None:
        host = await listening(owner, tmp_path / "host", 0, address=outside())
        contacts = list(host.listening_at())
        hidden = {"address": ListenAddress(HERE, 0, NOWHERE), "mesh": replace(SPEC.mesh, contacts=contacts)}
        ada = await listening(owner, tmp_path / "ada", 1, **hidden)
        await host.start([])
        await ada.start(contacts)
        await until(lambda: has_trained(host))
        late = await listening(owner, tmp_path / "late", None, **hidden)
        await late.start(contacts)
        await until(lambda: "late" in host.poll(0, 0, 0).records[-1].counted)
        assert {one.address for one in ada.status().participants} == {host.address(), ""}
        await restart_until_linked(host, ada, late)

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.connected
def test_participants_of_one_site_that_advertise_no_address_link_directly(tmp_path: Path) -> None:
    owner = Owner.create(tmp_path / "owner")

    async def run() -> None:
        host = await listening(owner, tmp_path / "host", 0)
        contacts = list(host.listening_at())
        hidden = {"address": ListenAddress(HERE, 0, NOWHERE), "mesh": replace(SPEC.mesh, contacts=contacts)}
        site = [await listening(owner, tmp_path / name, stage, **hidden) for name, stage in (("a", 1), ("b", None))]
        await host.start([])
        for one in site:
            await one.start(contacts, site[0].listening_at() | site[1].listening_at())
        await until(lambda: sum(link.up for link in site[0]._tcp.links()) == 2)
        lanes = (lane for link in site[0]._tcp._links.values() for lane in link.lanes.values())
        assert {lane.connection.path for lane in lanes} == {values.Path.DIRECT}
        await asyncio.gather(*(one.end() for one in (host, *site)))

    asyncio.run(run())


def test_a_peer_counts_as_refusing_only_if_all_its_addresses_refuse() -> None:
    async def run(router: socket.socket, peer: socket.socket) -> None:
        first, second = (address_of(one.getsockname()) for one in (router, peer))
        with pytest.raises(ConnectionRefusedError):
            await connect(first, None, fallbacks=[second])
        peer.listen()
        with await connect(first, None, fallbacks=[second]) as made:
            assert address_of(made.getpeername()) == second

    with socket.socket() as router, socket.socket() as peer:
        router.bind((HERE, 0))
        peer.bind((HERE, 0))
        asyncio.run(run(router, peer))


def test_a_connection_inside_the_home_of_the_host_does_not_show_that_a_guest_is_reachable() -> None:
    ticket = SimpleNamespace(addresses=(("Olga", "203.0.113.5:7470"), ("Olga", "192.168.1.2:7470")))
    assert asked_to_dial_back(ticket, "203.0.113.5:7470") == ["203.0.113.5:7470"]
    assert asked_to_dial_back(ticket, "192.168.1.2:7470") == asked_to_dial_back(ticket, "") == []
