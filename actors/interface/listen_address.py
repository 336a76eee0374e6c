"""Where a participant listens, and the address that it tells the others."""

from __future__ import annotations

from dataclasses import dataclass

from actors.transport.connections.address import is_loopback, is_wildcard, join_address, split_address

AUTO = "auto"
NOWHERE = "none"
"""The advertised host which means that others cannot connect to this participant. It connects to them."""


@dataclass(frozen=True)
class ListenAddress:
    """The bound address, and the advertised one. They differ behind a router, and with all interfaces bound."""

    host: str = AUTO
    """Bound host; `auto`: the address of the participant's Ray node."""
    port: int = 0
    """Bound port; 0: any free one, which stays the same after a restart."""
    advertised_host: str = AUTO
    """`auto`: the bound one, or with all interfaces bound the address of the Ray node."""
    advertised_port: int = 0
    """0: the bound one."""

    @property
    def expects_other_machines(self) -> bool:
        """Whether a host is left to `auto` that other machines have to reach, so that it must not be loopback."""
        if self.host != AUTO:
            return is_wildcard(self.host) and self.advertised_host == AUTO
        return self.advertised_host not in (AUTO, NOWHERE) and not is_loopback(self.advertised_host)

    def advertised(self, bound: str, node_host: str) -> str:
        """Return the `host:port` to which others connect; empty if they cannot.

        Args:
            bound: `host:port` of the listening socket.
            node_host: address of the participant's Ray node.
        """
        host, port = split_address(bound)
        if self.advertised_host == NOWHERE:
            return ""
        if self.advertised_host != AUTO:
            host = self.advertised_host
        elif is_wildcard(host):
            host = node_host
        return join_address(host, self.advertised_port or port)
