"""What the transport asks of relays, and the answers of a participant that has none. An extension brings relays."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from actors.transport.connections.known_addresses import KnownAddresses
from actors.transport.connections.messages import Aside, DialRequest, RelayAnswer, RelayCall
from actors.transport.connections.refusals import Refusals
from actors.transport.links.link import PeerLink
from actors.transport.security.identity import Identity
from actors.transport.wire.values import Path, Peer

Accept = Callable[[socket.socket, tuple[str, int]], None]
"""Takes a connection that has come through the relay, with the caller's IP address and port."""


class Adopt(Protocol):
    """Takes a connection whose other side begins to speak."""

    def __call__(self, sock: socket.socket, address: str, path: Path) -> None:
        """`address`: to which it leads."""


class GuestSocket(socket.socket):
    """Names the guest as its peer, not the relay. Guests find their direct paths to each other by these addresses."""

    guest: tuple[str, int]

    def getpeername(self) -> tuple[str, int]:
        return self.guest


@dataclass(eq=False, repr=False)
class Relays:
    """Relays nothing and calls through nobody. A peer that cannot be dialled can only be asked to dial."""

    identity: Identity
    run_id: str
    links: Mapping[str, PeerLink]
    """The links to all members, by peer id."""
    tell: Callable[[str, Aside], bool]
    """Sends a link message to a member, and returns whether there is a way to it."""
    seconds: float
    """Time limit for the connection to a relay that calls."""
    refusals: Refusals
    """Counts what is refused."""
    known: KnownAddresses = field(default_factory=KnownAddresses)
    """Has further addresses of relays."""

    def __post_init__(self) -> None:
        self.hidden = False
        """Whether others cannot connect to this participant."""
        self.tunnels: set[str] = set()
        """The address of each `tessera relay` to which this participant is attached now."""
        self.adopt: Adopt | None = None
        """The function that adopts a connection; set while this participant accepts connections."""

    @property
    def relayed_bytes(self) -> int:
        """The bytes that this participant has relayed for others."""
        return 0

    def limit(self, bytes_per_s: float, bytes_per_day: float) -> None:
        """Relay at most this much for others. Call it once, before the run has members."""

    async def forward(self, sock: socket.socket, source: str) -> None:
        """Serve and close an accepted connection that asks to be relayed."""
        self.refusals.count("relay", f"{source} asks for a relay, and this participant is none", source)
        sock.close()

    async def connect_stream(self, relay: Peer, peer: Peer, path: Path, *, ipv6: bool) -> socket.socket:
        """Return a connection for a parallel stream, on the path that its link has found. Raises OSError."""
        raise ConnectionAbortedError(f"this participant cannot call {peer.name} through {relay.name}")

    def ask_to_dial(self, peer: Peer) -> None:
        """Ask a peer behind a router to connect to this participant's address. Its link may be on standby."""
        self.tell(peer.peer_id, DialRequest())

    def on_message(self, relay: Peer, message: RelayCall | RelayAnswer | DialRequest) -> None:
        """A member asks to be dialled. Calls through a relay get no answer."""
        if isinstance(message, DialRequest):
            self.links[relay.peer_id].use()

    async def close(self) -> None:
        """Answer no more calls."""
