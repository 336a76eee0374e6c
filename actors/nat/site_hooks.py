"""What a site's driver needs of this folder. Only a site with `mesh.map_port` imports any more of it."""

from __future__ import annotations

from contextlib import AbstractContextManager

SETTINGS = ("mesh.map_port",)


def forwarded_port(port: int) -> AbstractContextManager[int]:
    """Return what has the router forward a port to this one, and yields the outer port. Entering raises OSError."""
    from actors.nat.port_mapping import mapped_port

    return mapped_port(port)
