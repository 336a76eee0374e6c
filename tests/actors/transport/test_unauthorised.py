"""Peers that are no members, speak another version, or send nonsense: they are refused and change nothing."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import ssl
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from actors.transport.connections.acceptor import MAX_SILENT
from actors.transport.connections.address import split_address
from actors.transport.connections.messages import LINK_MESSAGES, Hello, LinkPing, Refusal
from actors.transport.connections.version import PROTOCOL, SOFTWARE
from actors.transport.security.identity import Identity, Owner
from actors.transport.security.tls import client_context
from actors.transport.wire.frame import MAGIC, PREFIX, build
from actors.transport.wire.parser import FrameParser
from actors.transport.wire.schema import Lane
from tests.actors.transport.helpers import (
    QUICK,
    RUN,
    TIMEOUT_S,
    Node,
    chat,
    close,
    connected,
    introduce,
    invite,
    pair,
    start,
)
from tests.actors.transport.virtual import virtually
from tests.actors.transport.wire.test_frame import Sink


async def raw_tls(identity: Identity, address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, port = split_address(address)
    return await asyncio.open_connection(host, port, ssl=client_context(identity), server_hostname="")


def hello(lane: Lane = Lane.CONTROL, **changes: object) -> Hello:
    plain = Hello(PROTOCOL, "9.9", RUN, lane, "stray", "feedfeedfeedfeed", 0, "")
    return replace(plain, **changes)  # type: ignore[arg-type]


def wire(message: object) -> bytes:
    return b"".join(build(LINK_MESSAGES, message).buffers)


async def read_refusal(reader: asyncio.StreamReader) -> Refusal:
    sink = Sink()
    FrameParser(LINK_MESSAGES, sink).feed(await reader.read())
    refusals = [message for message, _ in sink.frames if isinstance(message, Refusal)]
    assert len(refusals) == 1
    return refusals[0]


async def shut(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with contextlib.suppress(OSError, ssl.SSLError):
        await writer.wait_closed()


async def speak(identity: Identity, address: str, data: bytes) -> None:
    """Send bytes over TLS, and read until the peer closes the connection."""
    reader, writer = await raw_tls(identity, address)
    try:
        writer.write(data)
        await asyncio.wait_for(reader.read(), TIMEOUT_S)
    except ConnectionError, ssl.SSLError:
        pass
    await shut(writer)


Attack = Callable[[Owner, Path, Node, Node], Awaitable[None]]


async def wrong_authority(owner: Owner, folder: Path, a: Node, b: Node) -> None:
    outsider = invite(Owner.create(folder / "other-owner"), folder / "other", "eve")
    outsider.ca_path.write_bytes(owner.ca_pem)
    await speak(outsider, b.peer.address, wire(hello()))


async def self_signed(owner: Owner, folder: Path, a: Node, b: Node) -> None:
    eve = Owner.create(folder / "eve")
    key = Identity.load_or_create(folder / "eve")
    key.key_path.write_bytes((folder / "eve" / "owner.key").read_bytes())
    key.cert_path.write_bytes(eve.ca_pem)
    key.ca_path.write_bytes(owner.ca_pem)
    await speak(key, b.peer.address, wire(hello()))


async def no_certificate(owner: Owner, folder: Path, a: Node, b: Node) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    host, port = split_address(b.peer.address)
    reader, writer = await asyncio.open_connection(host, port, ssl=context, server_hostname="")
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        await reader.read()
    await shut(writer)


async def plain_garbage(owner: Owner, folder: Path, a: Node, b: Node) -> None:
    host, port = split_address(b.peer.address)
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(b"\0" + os.urandom(4000))  # some first bytes begin a request to a relay
    with contextlib.suppress(ConnectionError):
        await reader.read()
    await shut(writer)


async def not_a_member(owner: Owner, folder: Path, a: Node, b: Node) -> None:
    reader, writer = await raw_tls(invite(owner, folder, "carol"), b.peer.address)
    writer.write(wire(hello()))
    refusal = await read_refusal(reader)
    assert refusal.reason == "not-a-member"
    await shut(writer)


def as_ann(message: bytes) -> Attack:
    async def attack(owner: Owner, folder: Path, a: Node, b: Node) -> None:
        await speak(a.identity, b.peer.address, message)

    return attack


async def wrong_version(owner: Owner, folder: Path, a: Node, b: Node) -> None:
    reader, writer = await raw_tls(a.identity, b.peer.address)
    writer.write(wire(hello(protocol=99)))
    refusal = await read_refusal(reader)
    assert refusal.reason == "wrong-version"
    assert (
        f"has Tessera 9.9 (protocol 99), {b.peer.name} has Tessera {SOFTWARE} (protocol {PROTOCOL})" in refusal.detail
    )
    await shut(writer)


ATTACKS: list[tuple[Attack, str]] = [
    (wrong_authority, "tls-handshake"),
    (self_signed, "tls-handshake"),
    (no_certificate, "tls-handshake"),
    (plain_garbage, "tls-handshake"),
    (not_a_member, "not-a-member"),
    (wrong_version, "wrong-version"),
    (as_ann(wire(hello(run_id="another"))), "wrong-run"),
    (as_ann(b"\x00" * 100), "bad-magic"),
    (as_ann(wire(LinkPing(1.0, 0, 0))), "no-hello"),
    (as_ann(PREFIX.pack(MAGIC, 0, 0, 1 << 20, 0)), "oversized-header"),
    (as_ann(PREFIX.pack(MAGIC, 1, 0, 10, 1 << 40)), "oversized-payload"),
    (as_ann(wire(hello())[:-3]), "no-hello"),
    (as_ann(b""), "no-hello"),
    (as_ann(wire(hello()) + b"\xff" * 64), "bad-magic"),
    (as_ann(wire(hello(Lane.BULK)) + wire(hello())), "wrong-lane"),
    (as_ann(wire(hello()) + wire(hello())), "second-hello"),
    (as_ann(wire(hello(received=5, peer_session="x")) + PREFIX.pack(MAGIC, 0, 0, 2**31, 0)), "oversized-header"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("attack", "reason"), ATTACKS, ids=[f"{n}-{reason}" for n, (_, reason) in enumerate(ATTACKS)])
def test_unauthorised_peers_are_refused_counted_and_logged_without_side_effects(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, attack: Attack, reason: str
) -> None:
    async def run() -> None:
        owner = Owner.create(tmp_path / "owner")
        a, b = await pair(tmp_path)
        await chat(a, b, "before")
        await attack(owner, tmp_path, a, b)
        await b.events.until(lambda: bool(b.events.refusals), reason)
        await chat(a, b, "after")
        assert b.transport.refused == {reason: 1}
        lines = [record for record in caplog.records if reason in record.getMessage()]
        assert len(lines) == 1
        assert lines[0].levelno == logging.WARNING
        assert a.events.downs == b.events.downs == []
        assert len(a.events.ups) == len(b.events.ups) == 1
        await close(a, b)

    virtually(run)


def test_a_flood_is_counted_but_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        owner = Owner.load(tmp_path / "owner")
        for _ in range(20):
            await plain_garbage(owner, tmp_path, a, b)
        await b.events.until(lambda: len(b.events.refusals) == 20, "20 refusals")
        assert b.transport.refused == {"tls-handshake": 20}
        assert caplog.text.count("tls-handshake") == 1
        await close(a, b)

    virtually(run)


def test_idle_connections_do_not_block_members(tmp_path: Path) -> None:
    async def run() -> None:
        owner = Owner.create(tmp_path / "owner")
        patient = replace(QUICK, handshake_s=30.0)
        a, b = [await start(owner, tmp_path, name, profile=patient) for name in ("ann", "bob")]
        listener = max(a, b, key=lambda node: node.peer.peer_id)
        host, port = split_address(listener.peer.address)
        idle = [await asyncio.open_connection(host, port) for _ in range(MAX_SILENT + 16)]
        await connected(a, b)
        assert listener.transport.refused["too-many-handshakes"] >= 16
        for _, writer in idle:
            await shut(writer)
        await close(a, b)

    virtually(run)


def test_both_sides_report_another_run_or_version(tmp_path: Path) -> None:
    async def run(**odd: object) -> tuple[Node, Node]:
        owner = Owner.load_or_create(tmp_path / "owner")
        a = await start(owner, tmp_path, "ann")
        b = await start(owner, tmp_path, "bob", **odd)  # type: ignore[arg-type]
        introduce(a, b)
        for node in (a, b):
            await node.events.until(lambda node=node: bool(node.events.refusals), "a refusal")
        await close(a, b)
        return a, b

    for odd, reason in (({"run_id": "run-2"}, "wrong-run"), ({"protocol": PROTOCOL + 1}, "wrong-version")):
        nodes = virtually(lambda odd=odd: run(**odd))
        acceptor, dialler = sorted(nodes, key=lambda node: node.peer.peer_id, reverse=True)
        assert set(acceptor.transport.refused) == {reason}
        assert set(dialler.transport.refused) == {"refused-by-peer"}
        assert reason in dialler.events.refusals[0][1]
        assert acceptor.events.ups == dialler.events.ups == []


def test_a_dialled_peer_must_have_the_expected_identity(tmp_path: Path) -> None:
    async def run() -> None:
        owner = Owner.create(tmp_path / "owner")
        nodes = [await start(owner, tmp_path, name) for name in ("ann", "bob", "cat")]
        a, b, c = sorted(nodes, key=lambda node: node.peer.peer_id)
        a.transport.set_members({b.peer.peer_id: replace(b.peer, address=c.peer.address)})
        await a.events.until(lambda: bool(a.events.refusals), "a refusal")
        assert a.events.refusals[0][0] == "wrong-identity"
        assert a.events.ups == []
        await close(*nodes)

    virtually(run)


def test_a_former_member_is_refused(tmp_path: Path) -> None:
    async def run() -> None:
        a, b = await pair(tmp_path)
        b.transport.set_members({})
        await b.events.until(lambda: "not-a-member" in b.transport.refused, "a refusal")
        assert b.transport.links() == ()
        await a.events.until(lambda: bool(a.events.downs), "the loss")
        await close(a, b)

    virtually(run)
