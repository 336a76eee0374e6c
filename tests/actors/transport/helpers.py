"""A small run for tests: an owner, participants, four message types, and events to wait for."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from pathlib import Path
from unittest import mock

from actors.transport.connections.profile import LinkProfile
from actors.transport.connections.version import PROTOCOL
from actors.transport.emulation.shaping import Shape
from actors.transport.links.link import PeerLink
from actors.transport.security.identity import Identity, Owner
from actors.transport.tcp import TcpTransport
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.schema import Lane, MessageRegistry, TrafficClass
from actors.transport.wire.values import Array, Peer, TensorSpec

RUN = "run-1"
QUICK = LinkProfile(
    name="test", ping_s=0.1, idle_ping_s=0.5, silence_s=2.5, redial_s=1.5, connect_s=15.0, handshake_s=2.0
)
"""Short timeouts that still suffice on a busy machine."""
TIMEOUT_S = 120.0
"""Seconds after which a wait fails the test."""
STREAMS = 0
"""The parallel streams that links have from the start. `streams/test_with_streams.py` repeats tests with some."""

REGISTRY = MessageRegistry()


@REGISTRY.message(kind="test.bulk", lane=Lane.BULK, traffic=TrafficClass.BOUNDARY, tensors=1)
@dataclass(frozen=True)
class Bulk:
    """One tensor."""

    number: int
    boundary: int = 0


@REGISTRY.message(kind="test.note")
@dataclass(frozen=True)
class Note:
    """No tensor."""

    text: str


@REGISTRY.message(kind="test.pair", lane=Lane.BULK, traffic=TrafficClass.AVERAGING, tensors=2)
@dataclass(frozen=True)
class Pair:
    """Two tensors."""

    number: int


@REGISTRY.message(kind="test.spare", lane=Lane.BULK, traffic=TrafficClass.AVERAGING, tensors=1, background=True)
@dataclass(frozen=True)
class BackgroundBulk:
    """A background message with one tensor."""

    number: int


class Recorder:
    """Records the transport events of one participant in order."""

    def __init__(self) -> None:
        self.messages: list[tuple[str, object, tuple[Array, ...]]] = []
        self.ups: list[str] = []
        self.downs: list[tuple[str, str]] = []
        self.refusals: list[tuple[str, str]] = []
        self.slowed: list[str] = []
        self.policy: Callable[[object, tuple[TensorSpec, ...]], str | None] = lambda message, specs: None
        self._changed = asyncio.Event()

    def on_message(self, peer_id: str, message: object, tensors: tuple[Array, ...]) -> None:
        self.messages.append((peer_id, message, tensors))
        self._changed.set()

    def on_peer_up(self, peer_id: str) -> None:
        self.ups.append(peer_id)
        self._changed.set()

    def on_peer_down(self, peer_id: str, reason: str) -> None:
        self.downs.append((peer_id, reason))
        self._changed.set()

    def admit(self, peer_id: str, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        return self.policy(message, specs)

    def on_refused(self, reason: str, detail: str, source: str) -> None:
        self.refusals.append((reason, detail))
        self._changed.set()

    def on_slowed(self, peer_id: str) -> None:
        self.slowed.append(peer_id)
        self._changed.set()

    async def until(self, holds: Callable[[], bool], what: str = "it") -> None:
        """Wait until a condition holds."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not holds():
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            seen = f"messages {len(self.messages)}, ups {self.ups}, downs {self.downs}, refusals {self.refusals[-3:]}"
            raise AssertionError(f"{what} did not happen; {seen}") from None

    async def message_count(self, count: int) -> None:
        """Wait for this total number of messages."""
        await self.until(lambda: len(self.messages) >= count, f"message {count}")


def figure(text: str) -> None:
    """Print a measured value, which pytest shows with -rP or -s."""
    sys.stdout.write(f"{text}\n")


def invite(owner: Owner, folder: Path, name: str, run_id: str = RUN) -> Identity:
    """Return an identity with a certificate of the owner."""
    identity = Identity.load_or_create(folder / name)
    identity.install(owner.issue(identity.public_key, name, run_id), owner.ca_pem)
    return identity


def made_days_ago(days: int) -> AbstractContextManager[object]:
    """Certificates that are issued meanwhile are that old."""
    clock = mock.Mock(now=lambda zone: datetime.now(zone) - timedelta(days))
    return mock.patch("actors.transport.security.identity.datetime", clock)


@dataclass
class Node:
    """A participant under test."""

    identity: Identity
    transport: TcpTransport
    events: Recorder
    peer: Peer


async def start(
    owner: Owner,
    folder: Path,
    name: str,
    *,
    profile: LinkProfile = QUICK,
    shape: Shape | None = None,
    run_id: str = RUN,
    protocol: int = PROTOCOL,
    registry: MessageRegistry = REGISTRY,
    max_payload: int = 256 << 20,
    max_kept: int = 256 << 20,
) -> Node:
    """Return a listening participant without members."""
    identity, events = invite(owner, folder, name), Recorder()
    if STREAMS:
        profile = replace(profile, min_streams=STREAMS)
    transport = TcpTransport(
        identity,
        run_id,
        registry,
        events,
        profile,
        shape,
        protocol=protocol,
        max_payload=max_payload,
        max_kept=max_kept,
    )
    address = await transport.listen("127.0.0.1", 0)
    return Node(identity, transport, events, Peer(identity.peer_id, name, address))


def introduce(*nodes: Node) -> None:
    """Make the participants members of one mesh."""
    members = {node.peer.peer_id: node.peer for node in nodes}
    for node in nodes:
        node.transport.set_members(members)


async def connected(*nodes: Node) -> None:
    """Make the participants members, and wait until all links are up."""
    introduce(*nodes)
    for node in nodes:
        await node.events.until(lambda node=node: len(set(node.events.ups)) >= len(nodes) - 1, "being up")
    await streams_are_open(*nodes)


async def streams_are_open(*nodes: Node) -> None:
    """Wait until all links that can have streams have those that their profile asks for."""
    async with asyncio.timeout(TIMEOUT_S):
        for node in nodes:
            for link in node.transport._links.values():
                bulk = link.lanes[Lane.BULK]
                while bulk.streams < node.transport.profile.min_streams and _may_get_streams(link, nodes):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)


def _may_get_streams(link: PeerLink, nodes: tuple[Node, ...]) -> bool:
    """The side that has accepted the connection has its bundle at once, and the other one a moment later."""
    if any(node.transport._shaper for node in nodes):
        return False
    ends = [end for node in nodes for end in node.transport._links.values()]
    return not link.up or any(end.lanes[Lane.BULK].bundle for end in ends)


async def close(*nodes: Node) -> None:
    """Close all."""
    await asyncio.gather(*(node.transport.close() for node in nodes))


async def pair(folder: Path, **options: object) -> tuple[Node, Node]:
    """Return two connected participants, the dialling one first."""
    owner = Owner.load_or_create(folder / "owner")
    nodes = [await start(owner, folder, name, **options) for name in ("ann", "bob")]
    await connected(*nodes)
    nodes.sort(key=lambda node: node.peer.peer_id)
    return nodes[0], nodes[1]


def soon() -> Deadline:
    """A deadline that only a failed test reaches."""
    return Deadline.after(TIMEOUT_S)


async def chat(a: Node, b: Node, text: str) -> None:
    """Check that the link between two participants works in both directions."""
    for one, other in ((a, b), (b, a)):
        await one.transport.send(other.peer.peer_id, Note(text), deadline=soon())
        await other.events.until(
            lambda other=other: any(message == Note(text) for _, message, _ in other.events.messages), text
        )
