"""Notices that the provider has given this participant another address, from what others see of its connections."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable

MAX_OBSERVERS = 1024


class OutsideHost:
    """The host that a participant advertises.

    Only peers that have seen it at that host can report another one. So a host name stays, and so does an address from
    which connections never come, such as that of a load balancer. If several of these peers are alive, two must agree.

    Args:
        host: that it advertises at first.
        is_member: whether a peer is in the mesh.
        moved: called with each new host.
    """

    def __init__(self, host: str, is_member: Callable[[str], bool], moved: Callable[[str], None]) -> None:
        self._host, self._is_member, self._moved = host, is_member, moved
        self._seen: dict[str, str] = {}
        """Peer -> the last host that it has seen."""

    def observed(self, peer_id: str, host: str) -> None:
        """A connection to this peer has come from that host. Raises ValueError unless it is an IP address."""
        same_version = (ipaddress.ip_address(host).version == 6) == (":" in self._host)
        if not same_version or (host != self._host and peer_id not in self._seen):
            return
        self._seen[peer_id] = host
        if len(self._seen) > MAX_OBSERVERS:
            del self._seen[next(iter(self._seen))]
        hosts = [seen for peer, seen in self._seen.items() if peer == peer_id or self._is_member(peer)]
        if host != self._host and hosts.count(host) >= min(2, len(hosts)):
            self._host, self._seen = host, dict.fromkeys(self._seen, host)
            self._moved(host)
