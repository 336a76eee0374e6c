"""Two participants behind routers have a link through a third one, which sees only ciphertext."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from actors.nat.relay import punching
from actors.nat.relay.forwarding import RelayBudget
from actors.nat.relay.request import RelayRequest
from actors.transport.connections.sockets import connect
from actors.transport.links import redial
from actors.transport.security.identity import Identity, Owner
from actors.transport.wire.schema import Lane
from tests.actors.transport.helpers import RUN, Bulk, Node, chat, close, soon, start


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redial, "OTHER_DIALS_S", 0.05)


async def mesh(folder: Path, hidden: int, public: int) -> tuple[list[Node], list[Node]]:
    """Return participants that nobody can dial, and others. All know each other."""
    owner = Owner.load_or_create(folder / "owner")
    nodes = [await start(owner, folder, f"n{number}") for number in range(hidden + public)]
    behind, others = nodes[:hidden], nodes[hidden:]
    for node in behind:
        node.transport.relayed.hidden = True
        node.peer = replace(node.peer, address="")
    members = {node.peer.peer_id: node.peer for node in nodes}
    for node in nodes:
        node.transport.set_members(members)
    return behind, others


async def all_up(*nodes: Node) -> None:
    for node in nodes:
        await node.events.until(lambda node=node: len(set(node.events.ups)) == len(nodes) - 1, "being up")


@pytest.mark.slow
def test_participants_behind_routers_talk_through_another_one(tmp_path: Path) -> None:
    async def run() -> None:
        (a, b, c), (relay,) = await mesh(tmp_path, 3, 1)
        await all_up(a, b, c, relay)
        await asyncio.gather(chat(a, b, "one"), chat(b, c, "two"))
        values = np.arange(1 << 20, dtype=np.float32)
        before = len(b.events.messages)
        await a.transport.send(b.peer.peer_id, Bulk(7), [values], deadline=soon())
        await b.events.message_count(before + 1)
        assert np.array_equal(b.events.messages[-1][2][0], values)
        await close(a, b, c, relay)

    asyncio.run(run())


def test_a_participant_whose_address_leads_nowhere_is_called_through_a_relay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        (home,), (moved, relay) = await mesh(tmp_path, 1, 2)

        async def without_route(address: str, buffer: int | None, fallbacks: list[str]) -> socket.socket:
            if address == moved.peer.address:
                raise TimeoutError
            return await connect(address, buffer)

        monkeypatch.setattr("actors.transport.dialer.connect", without_route)
        await all_up(home, moved, relay)
        await chat(home, moved, "found")
        await close(home, moved, relay)

    asyncio.run(run())


def test_a_relayed_link_becomes_direct_when_that_is_possible_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actors.nat.relay.dialer.FIRST_RETRY_S", 0.1)

    async def run() -> None:
        with monkeypatch.context() as firewall:
            firewall.setattr(punching, "_local_addresses", lambda local: [("no such address", 1)])
            (a, b), (relay,) = await mesh(tmp_path, 2, 1)
            await all_up(a, b, relay)
            assert {link.state for link in a.transport.links()} == {"direct", "relayed"}
        async with asyncio.timeout(120):
            while "punched" not in {link.state for link in a.transport.links()}:
                await chat(a, b, secrets.token_hex())
                await asyncio.sleep(0.02)
        assert not a.events.downs and not b.events.downs
        await close(a, b, relay)

    asyncio.run(run())


def test_a_relay_that_dies_is_replaced(tmp_path: Path) -> None:
    async def run() -> None:
        (a, b), (one, other) = await mesh(tmp_path, 2, 2)
        await all_up(a, b, one, other)
        await close(one)
        await chat(a, b, "still here")
        await close(other, a, b)

    asyncio.run(run())


def test_a_relay_that_has_given_enough_is_passed_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(punching, "PUNCH_S", 0.0)  # all goes through relays

    async def run() -> None:
        (a, b), relays = await mesh(tmp_path, 2, 2)
        for relay, limit in zip(relays, (1e5, 1e12), strict=True):
            relay.transport.relayed.forwarding.budget = RelayBudget(bytes_per_day=limit)
        await all_up(a, b, *relays)
        for number in range(10):
            await a.transport.send(b.peer.peer_id, Bulk(number), [np.zeros(50_000, np.uint8)], deadline=soon())
        await b.events.message_count(10)
        assert [message.number for _, message, _ in b.events.messages if isinstance(message, Bulk)] == list(range(10))
        await close(a, b, *relays)

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["a stranger", "another run", "a forged signature", "an answer nobody waits for", "noise"]
)
def test_only_members_are_relayed(tmp_path: Path, kind: str) -> None:
    async def run() -> None:
        (a, b), (relay,) = await mesh(tmp_path, 2, 1)
        await all_up(a, b, relay)
        stranger = Identity.load_or_create(tmp_path / "stranger")
        sender = stranger if kind == "a stranger" else a.identity
        signer = stranger if kind in ("a stranger", "a forged signature") else a.identity
        to = "" if kind == "an answer nobody waits for" else b.peer.peer_id
        run_id = "another" if kind == "another run" else RUN
        data = RelayRequest(run_id, sender.peer_id, to, secrets.token_hex(16)).encode(signer.sign)
        sock = await connect(relay.peer.address, None)
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(sock, b"R\xff\xff" + bytes(99) if kind == "noise" else data)
        async with asyncio.timeout(120):
            with contextlib.suppress(ConnectionResetError):
                assert await loop.sock_recv(sock, 1) == b"", "it closes the connection"
        sock.close()
        await chat(a, b, "undisturbed")
        await close(a, b, relay)

    asyncio.run(run())


def test_a_call_that_nobody_answers_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actors.nat.relay.forwarding.ANSWER_S", 0.2)

    async def run() -> None:
        (a, b), (relay,) = await mesh(tmp_path, 2, 1)
        await all_up(a, b, relay)
        b.transport.relayed.adopt = None
        sock: socket.socket = (await a.transport.relayed.call(b.peer, Lane.BULK, 5.0)).sock
        async with asyncio.timeout(120):
            assert await asyncio.get_running_loop().sock_recv(sock, 1) == b""
            for call in list(relay.transport.relayed.forwarding._calls.values()):
                await asyncio.wait([call.answer])  # of links that a slow machine has lost
        sock.close()
        await close(a, b, relay)

    asyncio.run(run())
