"""A peer that has a certificate and sends invalid gossip frames."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from actors.transport.connections.address import split_address
from actors.transport.connections.messages import LINK_MESSAGES, Hello, Refusal
from actors.transport.connections.version import PROTOCOL
from actors.transport.gossip.gossip_connection import MAX_FRAME, FrameKind
from actors.transport.security.identity import Owner
from actors.transport.security.tls import client_context
from actors.transport.wire.schema import Lane
from tests.actors.transport.gossip.gossiping import GossipNode, in_loop, talkers
from tests.actors.transport.helpers import RUN, TIMEOUT_S, invite
from tests.actors.transport.virtual import passes, virtually


class RawPeer:
    """A certified participant that sends arbitrary bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    def frame(self, kind: int, body: bytes) -> None:
        self.writer.write(bytes((kind, *len(body).to_bytes(3, "big"))) + body)

    async def ended(self) -> bytes:
        """Return all bytes until the peer closes the connection."""
        got = b""
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            while part := await self.reader.read(65536):
                got += part
        return got


@contextlib.asynccontextmanager
async def rogue(folder: Path, victim: GossipNode) -> AsyncIterator[RawPeer]:
    """Open a connection that can send arbitrary bytes."""
    identity = invite(Owner.load_or_create(folder / "owner"), folder, "eve")
    host, port = split_address(victim.address.removeprefix("tcp:"))
    reader, writer = await asyncio.open_connection(
        host, port, ssl=client_context(identity, gossip=True), server_hostname=""
    )
    try:
        yield RawPeer(reader, writer)
    finally:
        writer.transport.abort()


def hello(run_id: str = RUN) -> bytes:
    """A valid hello."""
    return LINK_MESSAGES.encode(Hello(PROTOCOL, "test", run_id, Lane.CONTROL, "eve", "s", 0, ""))


@pytest.mark.parametrize(
    ("frames", "reason"),
    [
        ([(FrameKind.DATA, b"too early")], "bad-gossip"),
        ([(FrameKind.HELLO, b"\xc1nonsense")], None),
        ([(FrameKind.HELLO, LINK_MESSAGES.encode(Refusal("a", "b")))], "no-hello"),
        ([(FrameKind.HELLO, b"x" * (9 << 10))], "oversized-gossip"),
        ([(FrameKind.HELLO, None), (FrameKind.HELLO, None)], "bad-gossip"),
        ([(FrameKind.HELLO, None), (77, b"")], "bad-gossip"),
        ([(FrameKind.HELLO, None), (FrameKind.DATA, b"x" * (MAX_FRAME + 1))], "oversized-gossip"),
        ([(FrameKind.HELLO, None), (FrameKind.REFUSAL, b"\x00\x01")], None),
    ],
    ids=["early", "garbage", "refusal-as-hello", "big-hello", "two-hellos", "kind", "big-data", "bad-refusal"],
)
def test_invalid_gossip_frames_are_refused_without_side_effects(
    tmp_path: Path, frames: list[tuple[int, bytes | None]], reason: str | None
) -> None:
    async def run() -> None:
        async with talkers(tmp_path, "ann", "bob") as (ann, bob), rogue(tmp_path, ann) as eve:
            bob.send(ann, b"hello")
            await ann.hears(b"hello")
            for kind, body in frames:
                eve.frame(kind, hello() if body is None else body)
            async with asyncio.timeout(TIMEOUT_S):
                await eve.ended()
            await ann.heard.until(lambda: bool(ann.heard.refusals), "the refusal")
            if reason is not None:
                assert reason in ann.transport.refused
            bob.send(ann, b"still here")
            await ann.hears(b"still here")
            assert [peer for peer, _ in ann.heard.gossip] == [bob.peer] * 2

    virtually(run)


@in_loop
async def test_a_peer_without_a_hello_is_disconnected(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann") as (ann,), rogue(tmp_path, ann) as eve:
        await eve.ended()
        assert ann.transport.refused["no-hello"] == 1
        assert not ann.links._all


@in_loop
async def test_frames_in_small_pieces_are_assembled(tmp_path: Path) -> None:
    async with talkers(tmp_path, "ann") as (ann,), rogue(tmp_path, ann) as eve:
        body = hello()
        data = bytes((FrameKind.HELLO, *len(body).to_bytes(3, "big"))) + body + b"\x00\x00\x00\x03abc"
        for place in range(0, len(data), 3):
            eve.writer.write(data[place : place + 3])
            await eve.writer.drain()
            await passes(0.001)
        await ann.hears(b"abc")
