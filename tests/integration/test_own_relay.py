"""A host that cannot open a port gets one from `tessera relay`."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from actors.interface.listen_address import NOWHERE, ListenAddress
from actors.nat.relay.forwarding import RelayBudget
from actors.nat.tunnel import protocol
from actors.nat.tunnel.client import attached, keep_tunnel
from actors.nat.tunnel.relay_pass import RelayPass, proven_member
from actors.nat.tunnel.server import TunnelServer
from actors.transport.connections.sockets import address_of, connect
from actors.transport.security.identity import Identity, Owner
from orchestrator.cli.main import main
from tests.docs.pages import ROOT
from tests.integration.test_large_mesh import until
from tests.integration.test_listen_in_lan import SPEC, listening
from tests.integration.test_participant_process import quick  # noqa: F401
from tests.integration.test_same_router import HERE, machine  # noqa: F401
from tests.ports import free_ports

pytestmark = [pytest.mark.slow, pytest.mark.connected]


@contextlib.asynccontextmanager
async def relay_process(key, address):
    command = [sys.executable, "-m", "orchestrator", "relay", key, "--listen", address]
    process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=subprocess.PIPE)
    try:
        assert b"listens" in await process.stdout.readline()
        yield psutil.Process(process.pid)
    finally:
        process.kill()
        await process.communicate()


def test_a_run_trains_through_a_small_relay_and_goes_on_after_its_restart(tmp_path: Path) -> None:
    owner, (port,) = Owner.create(tmp_path / "owner"), free_ports(1)
    key, address = Identity.load_or_create(tmp_path / "host").peer_id, f"{HERE}:{port}"
    mesh = replace(SPEC.mesh, hosted=True, contacts=[address])

    async def run() -> None:
        def steps() -> int:
            return max((record.step for record in host.poll(0, 0, 0).records), default=0)

        at_relay = {"address": ListenAddress(HERE, 0, HERE, port), "mesh": replace(mesh, relay=address)}
        host = await listening(owner, tmp_path / "host", 0, **at_relay)
        ada = await listening(owner, tmp_path / "ada", 1, address=ListenAddress(HERE, 0, NOWHERE), mesh=mesh)
        async with relay_process(key, address) as relay:
            for one in (host, ada):
                await one.start([address])
            await until(lambda: steps() > 2)
            assert relay.memory_info().rss < 200e6
            assert not [one.path for one in relay.memory_maps() if "libtorch" in one.path or "_raylet" in one.path]
        await until(lambda: not any(link.up for one in (host, ada) for link in one._tcp.links()))
        before = steps()
        async with relay_process(key, address):
            await until(lambda: steps() > before + 3)
            await asyncio.gather(host.end(), ada.end())

    asyncio.run(run())


@pytest.mark.parametrize(("advertised", "states"), [(HERE, {"direct", "punched"}), (NOWHERE, {"punched"})])
def test_a_host_that_advertises_the_relay_and_a_lab_that_can_reach_her_leave_it(tmp_path, advertised, states) -> None:
    owner = Owner.create(tmp_path / "owner")
    key = Identity.load_or_create(tmp_path / "host")
    RelayPass.of(key).save(Identity.load_or_create(tmp_path / "ada").folder)

    async def run(listener: socket.socket) -> None:
        def steps() -> int:
            return max((record.step for record in host.poll(0, 0, 0).records), default=0)

        address = address_of(listener.getsockname())
        serving = asyncio.create_task(TunnelServer(key.peer_id, RelayBudget(), lambda line: None).serve(listener))
        mesh = replace(SPEC.mesh, hosted=True, contacts=[address])
        at_relay = ListenAddress(HERE, 0, HERE, listener.getsockname()[1])
        host = await listening(owner, tmp_path / "host", 0, address=at_relay, mesh=replace(mesh, relay=address))
        of_guest = replace(mesh, has_ticket=True, relays=[address])
        ada = await listening(owner, tmp_path / "ada", 1, address=ListenAddress(HERE, 0, advertised), mesh=of_guest)
        for one in (host, ada):
            await one.start([address])
        await until(lambda: steps() > 2)
        await until(lambda: {link.state for one in (host, ada) for link in one._tcp.links()} <= states)
        serving.cancel()
        await asyncio.wait([serving])
        before = steps()
        await until(lambda: steps() > before + 3)
        await asyncio.gather(host.end(), ada.end())

    with socket.create_server((HERE, 0)) as listener:
        asyncio.run(run(listener))


def test_only_the_host_gets_connections_and_it_learns_where_they_come_from(tmp_path: Path, monkeypatch) -> None:
    host, other = (Identity.load_or_create(tmp_path / name) for name in ("host", "other"))
    monkeypatch.setattr(protocol, "MAX_WAITING", 4)

    async def run(listener: socket.socket, sockets: contextlib.ExitStack) -> None:
        async def sending(data: bytes) -> socket.socket:
            sock = sockets.enter_context(await connect(address, None))
            sock.send(data)
            return sock

        async def is_closed(sock: socket.socket) -> bool:
            with contextlib.suppress(ConnectionResetError):
                return not await asyncio.get_running_loop().sock_recv(sock, 1)
            return True

        address, said, accepted = address_of(listener.getsockname()), [], []
        server = TunnelServer(host.peer_id, RelayBudget(), said.append)
        tasks = [asyncio.create_task(server.serve(listener))]
        assert await is_closed(await sending(b"\x16 before the host has come"))
        tasks.append(asyncio.create_task(keep_tunnel(address, host, lambda sock, _: accepted.append(sock))))
        await until(lambda: said)
        with pytest.raises(ValueError, match="another key"):
            async with attached(address, other):
                pass
        for wrong in (b"GET / HTTP/1.1\r\n", protocol.GREETING + b"x" * protocol.TOKEN_BYTES):
            assert await is_closed(await sending(wrong))
        silent = [await sending(b"") for _ in range(6)]
        assert await is_closed(silent[0]) and server.refusals.counts["too-many-handshakes"]

        guest = await sending(b"\x16")
        await until(lambda: accepted)
        with accepted.pop() as sock:
            sock.setblocking(False)
            assert sock.getpeername() == guest.getsockname() and not await is_closed(sock)
        assert await is_closed(guest) and len(said) == 1
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    with socket.create_server((HERE, 0)) as listener, contextlib.ExitStack() as sockets:
        asyncio.run(run(listener, sockets))


def test_members_behind_routers_meet_at_the_relay_without_the_host_and_strangers_do_not(tmp_path: Path) -> None:
    owner = Owner.create(tmp_path / "owner")
    host, stranger = (Identity.load_or_create(tmp_path / name) for name in ("host", "stranger"))
    for name in ("ada", "bo"):
        RelayPass.of(host).save(Identity.load_or_create(tmp_path / name).folder)

    async def run(listener: socket.socket) -> None:
        address = address_of(listener.getsockname())
        serving = asyncio.create_task(TunnelServer(host.peer_id, RelayBudget(), lambda line: None).serve(listener))
        mesh = replace(SPEC.mesh, hosted=True, has_ticket=True, contacts=[address], relays=[address])
        hidden = {"address": ListenAddress(HERE, 0, NOWHERE), "mesh": mesh}
        members = [await listening(owner, tmp_path / name, stage, **hidden) for stage, name in enumerate(("ada", "bo"))]
        for one in members:
            await one.start([address])
        await until(lambda: any(record.step > 2 for record in members[0].poll(0, 0, 0).records))
        assert all(one._tcp.relays == (address,) and "wrong-identity" not in one._tcp.refused for one in members)
        assert [link.state for link in members[0]._tcp.links()] in (["punched"], ["relayed"])
        with pytest.raises(ValueError, match="another key"):
            async with attached(address, stranger, is_host=False):
                pass
        await asyncio.gather(*(one.end() for one in members))
        serving.cancel()
        await asyncio.wait([serving])

    with socket.create_server((HERE, 0)) as listener:
        asyncio.run(run(listener))


def test_no_two_requests_to_a_relay_have_the_same_token() -> None:
    tokens = [value for value in vars(protocol).values() if isinstance(value, bytes) and len(value) == 16]
    assert len(set(tokens)) == len(tokens) >= 5


def test_a_pass_proves_only_its_own_machine_for_one_challenge(tmp_path: Path) -> None:
    host, ada, bo = (Identity.load_or_create(tmp_path / name) for name in ("host", "ada", "bo"))
    proof = RelayPass.of(host).proof(ada, "challenge")
    assert proven_member(host.peer_id, "challenge", proof) == ada.peer_id
    assert not proven_member(host.peer_id, "another", proof) and not proven_member(bo.peer_id, "challenge", proof)
    assert not proven_member(host.peer_id, "challenge", proof.replace(ada.peer_id, bo.peer_id))


def test_wrong_arguments_get_one_sentence(capsys) -> None:
    with socket.create_server((HERE, 0)) as taken:
        for arguments, said in (
            (["relay", "abc"], "not the key of a host"),
            (["relay", "a" * 64, "--listen", address_of(taken.getsockname())], "already in use"),
            (["relay", "a" * 64, "--listen", "a b"], "neither a host name"),
            (["host", "--dry-run", "--relay", "a b"], "--relay: "),
            (["host", "--dry-run", "--relay", HERE, "--address", HERE], "not both"),
            (["simulate", "--dry-run", f"mesh.relay={HERE}"], "tessera host"),
            (["simulate", "--dry-run", f"mesh.relays=[{HERE}]"], "tessera host"),
            (["host", "--dry-run", "mesh.relays=[a b]"], "mesh.relays: "),
        ):
            assert main(arguments) == 2
            (line,) = capsys.readouterr().err.splitlines()
            assert said in line


def test_a_client_that_sends_no_text_is_refused_in_a_plain_sentence(caplog) -> None:
    async def run() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            serving = asyncio.create_task(TunnelServer("", RelayBudget(1e6), pytest.fail).serve(listener))
            _, writer = await asyncio.open_connection(*listener.getsockname())
            writer.write(protocol.GREETING + protocol.AS_MEMBER + b"abc\x95\n")
            await until(lambda: "refused" in caplog.text)
            writer.close()
            serving.cancel()
            await asyncio.wait([serving])

    asyncio.run(run())
    assert "127.0.0.1: it does not speak the relay's protocol" in caplog.text
