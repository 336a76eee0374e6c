"""The interface through which the transport uses relays, with defaults for a participant that has none.

Two members behind routers (NAT) cannot dial each other, so a third machine, a *relay*, forwards their bytes. It is
another member or a `tessera relay` server. An extension implements that in a subclass of `Relays`, which `TcpTransport`
takes from a hook. The base class refuses to relay, and can only ask a peer to dial this participant.
"""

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
    """Takes over an open connection as if it had been accepted: its other side speaks first."""

    def __call__(self, sock: socket.socket, address: str, path: Path) -> None:
        """Adopt `sock`, which leads to `address` over `path`."""


class GuestSocket(socket.socket):
    """A connection through a relay, whose `getpeername` returns the caller (the *guest*) instead of the relay.

    Guests find their direct paths to each other by these addresses.
    """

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
        """Refuse and close an accepted connection that asks to be relayed. A subclass serves it."""
        self.refusals.count("relay", f"{source} asks for a relay, and this participant is none", source)
        sock.close()

    async def connect_stream(self, relay: Peer, peer: Peer, path: Path, *, ipv6: bool) -> socket.socket:
        """Return a connection for a parallel stream, on the path that its link has found. Raises OSError."""
        raise ConnectionAbortedError(f"this participant cannot call {peer.name} through {relay.name}")

    def ask_to_dial(self, peer: Peer) -> None:
        """Ask a peer behind a router to connect to this participant's address. Its link may be on standby."""
        self.tell(peer.peer_id, DialRequest())

    def on_message(self, relay: Peer, message: RelayCall | RelayAnswer | DialRequest) -> None:
        """Wake the link to a member that asks to be dialled. Ignore calls through a relay."""
        if isinstance(message, DialRequest):
            self.links[relay.peer_id].use()

    async def close(self) -> None:
        """Answer no more calls."""
