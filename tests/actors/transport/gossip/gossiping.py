"""Participants that exchange gossip over TLS, for tests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from actors.transport.connections.profile import LinkProfile
from actors.transport.connections.version import PROTOCOL
from actors.transport.emulation.shaping import Shape
from actors.transport.gossip.gossip_links import GossipLinks
from actors.transport.security.identity import Owner
from actors.transport.tcp import TcpTransport
from tests.actors.transport.helpers import QUICK, REGISTRY, RUN, TIMEOUT_S, Recorder, invite
from tests.actors.transport.virtual import virtually


class GossipRecorder(Recorder):
    """Records the gossip and transport events of one participant in order."""

    def __init__(self) -> None:
        super().__init__()
        self.gossip: list[tuple[str, bytes]] = []
        self.broken: list[str] = []
        self.unreachable: list[tuple[str, str, bool]] = []
        self.fault: Exception | None = None

    def on_gossip(self, peer_id: str, data: bytes) -> None:
        self.gossip.append((peer_id, data))
        self._changed.set()
        if self.fault is not None:
            raise self.fault

    def on_gossip_broken(self, peer_id: str) -> None:
        self.broken.append(peer_id)
        self._changed.set()

    def on_gossip_unreachable(self, peer_id: str, address: str, refused: bool) -> None:
        self.unreachable.append((peer_id, address, refused))
        self._changed.set()


class GossipNode:
    """A listening participant with gossip links."""

    def __init__(self, transport: TcpTransport, heard: GossipRecorder, address: str, peer: str) -> None:
        self.transport, self.heard, self.address, self.peer = transport, heard, f"tcp:{address}", peer

    @property
    def links(self) -> GossipLinks:
        return self.transport.gossip

    def send(self, other: GossipNode, data: bytes) -> None:
        self.links.send(other.peer, (other.address,), data)

    async def hears(self, data: bytes) -> str:
        """Wait for a message, and return its sender."""
        await self.heard.until(lambda: any(got == data for _, got in self.heard.gossip), f"hearing {data!r}")
        return next(peer for peer, got in self.heard.gossip if got == data)


@contextlib.asynccontextmanager
async def talkers(
    folder: Path,
    *names: str,
    owner: Owner | None = None,
    run_id: str = RUN,
    protocol: int = PROTOCOL,
    host: str = "127.0.0.1",
    shape: Shape | None = None,
    profile: LinkProfile = QUICK,
) -> AsyncIterator[list[GossipNode]]:
    """Participants of one run, which are closed at the end."""
    owner = owner or Owner.load_or_create(folder / "owner")
    made: list[GossipNode] = []
    for name in names:
        identity, heard = invite(owner, folder, name, run_id), GossipRecorder()
        transport = TcpTransport(identity, run_id, REGISTRY, heard, profile, shape, protocol=protocol, gossip=heard)
        address = await transport.listen(host, 0)
        made.append(GossipNode(transport, heard, address, identity.peer_id))
    try:
        yield made
    finally:
        await asyncio.gather(*(talker.transport.close() for talker in made))


def in_loop(test: Callable[[Path], Awaitable[None]]) -> Callable[[Path], None]:
    """Run a coroutine test in virtual time."""

    def run(tmp_path: Path) -> None:
        async def limited() -> None:
            async with asyncio.timeout(3 * TIMEOUT_S):
                await test(tmp_path)

        virtually(limited)

    run.__name__, run.__doc__ = test.__name__, test.__doc__
    return run
