"""The interface of a transport, and the events that it reports.

A transport keeps a *link* to each other member, and delivers messages with their tensors over it. A link has two
*lanes*, each with its own connection: one for control messages, and a *bulk* lane for tensors. The participant calls
`Transport`, and receives the calls of `TransportEvents`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from actors.transport.connections.address import on_loopback
from actors.transport.links.busy_time import TransferTime
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.values import Array, LinkInfo, Peer, SentBytes, TensorSpec


class TransportEvents(Protocol):
    """Events of a transport. Called in the event loop; each must return quickly and must not raise."""

    def on_message(self, peer_id: str, message: object, tensors: tuple[Array, ...]) -> None:
        """A message from a member. Each arrives once, in order within its lane. The receiver owns the tensors.

        Background messages are in order among themselves, but later ordinary ones of the bulk lane may overtake them.
        """

    def on_peer_up(self, peer_id: str) -> None:
        """Both lanes to the member work, for the first time or after a loss."""

    def on_peer_down(self, peer_id: str, reason: str) -> None:
        """The member is lost, and its queue was dropped. Dialling continues while it is a member."""

    def admit(self, peer_id: str, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Return why these tensors are refused, or None to accept them. Called before memory is allocated for them."""

    def on_refused(self, reason: str, detail: str, source: str) -> None:
        """A handshake, frame or message was refused and had no effect.

        source: the peer's id, or its address if it has shown no identity.
        """

    def on_slowed(self, peer_id: str) -> None:
        """This peer sends too many messages, so it is read more slowly. Called once for each peer."""


class Transport(Protocol):
    """Links to all members. `TcpTransport` and `MemoryTransport` implement it."""

    transfers: TransferTime
    """Time in which a tensor had arrived in part, or waited for the uplink."""

    @property
    def peer_id(self) -> str:
        """Hex of this participant's public key."""

    async def listen(self, host: str, port: int) -> str:
        """Listen, with port 0 on any free port. Returns the bound `host:port`."""

    def set_members(self, members: Mapping[str, Peer]) -> Sequence[str]:
        """Keep links to exactly these members, and refuse all others. This participant itself is skipped.

        Returns the members whose links are on standby: they form when a message is sent.
        """

    async def send(self, peer_id: str, message: object, tensors: Sequence[Array] = (), *, deadline: Deadline) -> int:
        """Queue a message and return its bytes on the wire. Waits while the queue is full.

        The tensors must not be changed afterwards: they are read when they are sent, and again if the connection
        breaks before the peer acknowledged them. Raises LinkError if the peer is lost or is not a member, or if the
        deadline passes; WireError if the message does not fit its schema.
        """

    def links(self) -> tuple[LinkInfo, ...]:
        """Return the state of the link to each other member."""

    @property
    def sent(self) -> SentBytes:
        """Cumulative bytes by purpose."""

    @property
    def refused(self) -> dict[str, int]:
        """Reason -> number of refused handshakes, frames and messages."""

    async def close(self) -> None:
        """Send queued messages for at most a second, then close all links."""


def keeps_link(before: Peer | None, now: Peer) -> bool:
    """Whether a link to `before` still serves the peer `now`: nothing has changed, or it has left loopback."""
    if before is None or (before.peer_id, before.name) != (now.peer_id, now.name):
        return False
    if now.address == before.address:
        return True
    return bool(now.address) and on_loopback(before.address) and not on_loopback(now.address)
