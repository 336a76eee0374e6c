"""Notices that the provider has given this participant another address, from what others see of its connections."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Collection

from actors.transport.connections.address import check_reachable

MAX_OBSERVERS = 1024


class OutsideHost:
    """The host that a participant advertises.

    Only peers that have seen it at that host can report another one. So a host name stays, and so does an address from
    which connections never come, such as that of a load balancer. Two must agree, if two others have an address.

    Args:
        host: that it advertises at first.
        public: returns the other members with an address, to which it connects.
        moved: called with each new host.
    """

    def __init__(self, host: str, public: Callable[[], Collection[str]], moved: Callable[[str], None]) -> None:
        self._host, self._public, self._moved = host, public, moved
        self._seen: dict[str, str] = {}
        """Peer -> the last host that it has seen."""

    def observed(self, peer_id: str, host: str) -> None:
        """A connection to this peer has come from that host. Raises ValueError for one that cannot be true."""
        same_version = (ipaddress.ip_address(host).version == 6) == (":" in self._host)
        if not same_version or (host != self._host and peer_id not in self._seen):
            return
        self._seen[peer_id] = host
        if len(self._seen) > MAX_OBSERVERS:
            del self._seen[next(iter(self._seen))]
        if host == self._host:
            return
        check_reachable([host, self._host])
        hosts = [self._seen.get(peer) for peer in {peer_id, *self._public()}]
        if hosts.count(host) >= min(2, len(hosts)):
            self._host, self._seen = host, dict.fromkeys(self._seen, host)
            self._moved(host)
