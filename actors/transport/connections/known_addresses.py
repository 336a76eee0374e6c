"""Further addresses of members, for the case that their advertised one does not lead to them from here.

Many routers do not forward a connection from their own network to their outside address (they have no NAT loopback).
Two participants behind such a router reach each other only at their addresses inside its network. Those are never
gossiped, because in any other home the same numbers belong to other machines.

`Dialer` and the gossip links ask `KnownAddresses` which address of a peer to dial `first`, and for `fallbacks`.
"""

from __future__ import annotations

MAX_ADDRESSES = 1024
"""With one more address, the oldest is forgotten."""
MAX_FALLBACKS = 2


class KnownAddresses:
    """Remembers who has answered at the addresses for joining, and where the participants of the same site listen."""

    def __init__(self) -> None:
        self._peer_at: dict[str, str] = {}
        self.shared: set[str] = set()
        """The addresses of the club's relays, at which another member answers while the host is off."""
        self.at_site: dict[str, str] = {}
        """The address inside this site's network of each of its participants, by peer id."""

    def add(self, address: str, peer_id: str) -> None:
        """Note that a peer is at `host:port`. Its certificate or this site's driver must have shown that."""
        self._peer_at.pop(address, None)
        self._peer_at[address] = peer_id
        if len(self._peer_at) > MAX_ADDRESSES:
            del self._peer_at[next(iter(self._peer_at))]

    def first(self, address: str, peer_id: str) -> str:
        """Return where to dial a peer that advertises an address, or none. The nodes of a site need no relay."""
        is_indirect = not address or address in self.shared
        return self.at_site.get(peer_id, address) if is_indirect else address

    def fallbacks(self, address: str, peer_id: str = "") -> list[str]:
        """Return a peer's other addresses, the newest first. Without an id, the peer known at `address` is meant."""
        peer_id = peer_id or self._peer_at.get(address, "")
        others = [known for known, peer in reversed(self._peer_at.items()) if peer == peer_id and known != address]
        return others[:MAX_FALLBACKS]
