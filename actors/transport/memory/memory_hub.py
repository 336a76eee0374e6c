"""The network between memory transports: which of them reach each other, and when messages arrive."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Protocol


class MemoryPeer(Protocol):
    """What the network and other peers need from a memory transport."""

    @property
    def peer_id(self) -> str:
        """Hex of the owner's public key."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of the owner's process."""

    def update_links(self) -> None:
        """Check for links that can form, and for links that broke."""

    def knows(self, peer_id: str) -> bool:
        """Whether that peer is a member."""

    def blocks_sending_to(self, peer_id: str) -> bool:
        """Whether fault injection drops messages to a peer."""

    def blocks_receiving_from(self, peer_id: str) -> bool:
        """Whether fault injection drops messages from a peer."""

    def take(self, sender: MemoryPeer, buffers: Sequence[memoryview], transfer_s: float) -> None:
        """A frame from a peer's process arrived, whose bytes have taken `transfer_s`."""

    def take_gossip(self, peer_id: str, data: bytes) -> None:
        """A gossip message from a peer arrived."""

    def linked(self, peer_id: str) -> None:
        """A gossip connection to a peer is open."""

    def gossip_broken(self, peer_id: str) -> None:
        """The gossip connection to a peer broke."""


class LinkConditions(Protocol):
    """Delays and losses between memory transports, in seconds."""

    def link_arrivals(self, sender: str, receiver: str, nbytes: int, bulk: bool) -> tuple[float, ...]:
        """Return the delays after which a message over a link arrives: none if it is lost, two if it arrives twice.

        Only `bulk` messages wait for earlier ones that are `bulk`, as a link has one connection for each kind.
        """

    def transfer_s(self, sender: str, receiver: str, nbytes: int) -> float:
        """Return how long the bytes of a message take: on the sender's uplink or the receiver's downlink."""

    def gossip_arrivals(self, sender: str, receiver: str) -> tuple[float, ...]:
        """The same for a gossip message."""

    def cut(self, one: str, other: str) -> bool:
        """Whether a partition is between two running peers."""

    def notice_s(self, observer: str, peer: str, *, up: bool, vanished: bool) -> float:
        """Return how long after a change the observer notices it.

        Args:
            observer: the peer that notices.
            peer: the other end of the link.
            up: whether the link can form, or is lost.
            vanished: whether the other process ended, so that its machine breaks the connection at once.
        """

    def refuses(self, peer: str) -> bool:
        """Whether the machine of a process that ended refuses connections, instead of not answering."""


class PerfectConditions:
    """Implements `LinkConditions` without delays and losses."""

    def link_arrivals(self, sender: str, receiver: str, nbytes: int, bulk: bool) -> tuple[float, ...]:
        """At once."""
        return (0.0,)

    def transfer_s(self, sender: str, receiver: str, nbytes: int) -> float:
        """No time."""
        return 0.0

    def gossip_arrivals(self, sender: str, receiver: str) -> tuple[float, ...]:
        """At once."""
        return (0.0,)

    def cut(self, one: str, other: str) -> bool:
        """Never."""
        return False

    def notice_s(self, observer: str, peer: str, *, up: bool, vanished: bool) -> float:
        """At once."""
        return 0.0

    def refuses(self, peer: str) -> bool:
        """Always."""
        return True


class MemoryHub:
    """Connects the memory transports of one process, also those of different event loops.

    Args:
        conditions: delays and losses of messages.
    """

    def __init__(self, conditions: LinkConditions | None = None) -> None:
        self.conditions: LinkConditions = conditions if conditions is not None else PerfectConditions()
        self._transports: dict[str, MemoryPeer] = {}
        self._addresses: dict[str, str] = {}
        """Address -> peer id. A peer keeps its address when it restarts."""
        self._isolated: set[str] = set()

    def join(self, transport: MemoryPeer) -> str:
        """Register a transport and return its address, which is the same after each restart of the peer."""
        self._transports[transport.peer_id] = transport
        known = next((address for address, peer in self._addresses.items() if peer == transport.peer_id), "")
        address = known or f"memory:{len(self._addresses) + 1}"
        self._addresses[address] = transport.peer_id
        self.changed()
        return address

    def leave(self, transport: MemoryPeer) -> None:
        """A transport closed, or its process ended."""
        if self._transports.get(transport.peer_id) is transport:
            del self._transports[transport.peer_id]
            self.changed()

    def isolate(self, peer_id: str) -> None:
        """Partition a peer from all others."""
        self._isolated.add(peer_id)
        self.changed()

    def heal(self, peer_id: str) -> None:
        """Undo `isolate`."""
        self._isolated.discard(peer_id)
        self.changed()

    def changed(self) -> None:
        """Let every transport update its links."""
        for transport in list(self._transports.values()):
            transport.update_links()

    def peer_at(self, address: str) -> str:
        """Return the peer id of an address; empty if no peer ever listened there."""
        return self._addresses.get(address, "")

    def process(self, peer_id: str) -> MemoryPeer | None:
        """Return the transport of a peer's running process."""
        return self._transports.get(peer_id)

    def one_way(self, one: str, other: str) -> MemoryPeer | None:
        """Return the transport of `other` if messages from `one` can reach it, otherwise None."""
        a, b = self._transports.get(one), self._transports.get(other)
        if (
            a is None
            or b is None
            or {one, other} & self._isolated
            or a.blocks_sending_to(other)
            or b.blocks_receiving_from(one)
        ):
            return None
        return b

    def link_between(self, one: str, other: str) -> MemoryPeer | None:
        """Return the transport of `other` if a link can form: messages pass both ways, and each lists the other."""
        a, b = self.one_way(other, one), self.one_way(one, other)
        if a is None or b is None or not (a.knows(other) and b.knows(one)) or self.conditions.cut(one, other):
            return None
        return b
