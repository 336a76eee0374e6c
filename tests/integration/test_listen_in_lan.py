"""Participants that are on loopback by default listen for other machines once a ticket is made."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from actors.interface.config import MeshConfig
from actors.interface.listen_address import ListenAddress
from actors.participant import process
from actors.participant.process import ParticipantProcess
from actors.transport.connections import address, sockets
from actors.transport.connections.address import split_address
from actors.transport.security.identity import Identity, Owner
from orchestrator.tickets.ticket import reachable_addresses
from sharding.plan.partition import partition, unassigned_stage
from tests.integration.test_large_mesh import until
from tests.integration.test_participant_process import quick  # noqa: F401
from tests.worlds.runtime.numpy_model import CountingTokens, base_spec

pytestmark = pytest.mark.usefixtures("quick")
LAN = "127.0.0.2"
"""Stands for the machine's address, so that the tests need no network."""
BASE = replace(base_spec(2, 1, steps=100_000), mesh=MeshConfig(profile="wan"))
SPEC = replace(BASE, tokens=lambda: CountingTokens(BASE))


@pytest.fixture(autouse=True)
def machine(monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        socket.create_server((LAN, 0)).close()
    except OSError:
        pytest.skip(f"this system has no {LAN}")
    monkeypatch.setattr(address, "is_loopback", lambda host: host == "127.0.0.1")
    monkeypatch.setattr(process, "lan_host", lambda: LAN)
    monkeypatch.setattr(process, "own_addresses", dict)
    monkeypatch.setattr(process, "DRIVER_LEASE_S", 1e9)
    monkeypatch.setattr("ray.util.get_node_ip_address", lambda: "127.0.0.1")


async def listening(owner: Owner, folder: Path, stage: int | None, **changes: object) -> ParticipantProcess:
    identity = Identity.load_or_create(folder)
    identity.install(owner.issue(identity.public_key, folder.name, SPEC.run_id), owner.ca_pem)
    served = unassigned_stage(2) if stage is None else partition(SPEC.model, 2)[stage]
    one = ParticipantProcess(replace(SPEC, name=folder.name, folder=str(folder), stage=served, **changes), lambda: None)
    await one.open()
    await one.listen(b"", b"")
    return one


@pytest.mark.slow
def test_links_stay_and_late_restarted_and_new_participants_follow(tmp_path: Path) -> None:
    owner = Owner.create(tmp_path / "owner")

    def step(one: ParticipantProcess) -> int:
        return max((record.step for record in one.poll(0, 0, 0).records), default=0)

    def connections(*both: ParticipantProcess) -> list[object]:
        return [lane.connection for one in both for link in one._tcp._links.values() for lane in link.lanes.values()]

    async def run() -> None:
        ann, bob = await listening(owner, tmp_path / "ann", 0), await listening(owner, tmp_path / "bob", 1)
        first = [ann.address(), bob.address()]
        for one in (ann, bob):
            await one.start(first)
        await until(lambda: step(ann) > 1)
        assert [split_address(one.address())[0] for one in (ann, bob)] == ["127.0.0.1"] * 2
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((LAN, split_address(first[0])[1]))
        status, before, seen = ann.status(), connections(ann, bob), len(ann.poll(0, 0, 0).events)

        opened = await ann.listen_in_lan()  # bob misses the request
        assert reachable_addresses(status, {"ann": opened}) == (("ann", opened),)
        wanted = {one.replace("127.0.0.1", LAN) for one in first}
        await until(lambda: all({m.address for m in one.status().participants} == wanted for one in (ann, bob)))
        then = step(ann)
        await until(lambda: step(ann) > then + 1)
        assert connections(ann, bob) == before
        unrelated = ("validation", "processors")  # the second depends on the load of this machine
        assert [event.kind for _, event in ann.poll(0, 0, 0).events[seen:] if event.kind not in unrelated] == [
            "address"
        ]
        assert await ann.listen_in_lan() == opened

        new = await listening(owner, tmp_path / "new", None)
        await new.start([opened])
        assert split_address(new.address())[0] == LAN
        await until(lambda: "new" in ann.poll(0, 0, 0).records[-1].counted)
        await asyncio.gather(ann.end(), bob.end(), new.end())
        ann._folder._lock.release()
        restarted = await listening(owner, tmp_path / "ann", 0)
        assert restarted.address() == opened
        await restarted.end()

    asyncio.run(run())


@pytest.mark.parametrize(
    ("setting", "host"),
    [(ListenAddress("127.0.0.1"), LAN), (ListenAddress(advertised_host="127.0.0.1"), LAN), (ListenAddress(), None)],
)
def test_a_setting_or_the_lack_of_a_network_keeps_it_on_loopback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting: ListenAddress, host: str | None
) -> None:
    monkeypatch.setattr(process, "lan_host", lambda: host)

    async def run() -> None:
        one = await listening(Owner.create(tmp_path / "owner"), tmp_path / "ann", 0, address=setting)
        assert await one.listen_in_lan() == ""
        assert split_address(one.address())[0] == "127.0.0.1"
        await one.end()

    asyncio.run(run())


def test_a_network_without_a_router_gives_an_address(monkeypatch: pytest.MonkeyPatch) -> None:
    hosts = {"lo": "127.0.0.1", "unplugged": "192.0.2.7", "cable": "192.0.2.8"}
    addresses = {name: [SimpleNamespace(family=socket.AF_INET, address=host)] for name, host in hosts.items()}
    states = {name: SimpleNamespace(isup=name != "unplugged") for name in hosts}
    monkeypatch.setattr(sockets, "source_address", lambda host: None)
    monkeypatch.setattr("psutil.net_if_addrs", lambda: addresses)
    monkeypatch.setattr("psutil.net_if_stats", lambda: states)
    assert sockets.lan_host() == "192.0.2.8"
    states["cable"].isup = False
    assert sockets.lan_host() is None
