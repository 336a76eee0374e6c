"""Finds a run for a site that joins it. Every run imports this file, and any other only if a setting asks for it."""

from __future__ import annotations

SETTINGS = ("mesh.lan_discovery", "mesh.rendezvous")


def rendezvous_addresses(url: str, run_id: str) -> list[str]:
    """Return the addresses that a run's participants keep in this folder or URL. Raises StoreError."""
    from actors.discovery.rendezvous import Rendezvous

    return list(Rendezvous(url, run_id).read()[0])


async def lan_addresses(run_id: str, own_host: str) -> list[str]:
    """Return the addresses of a run's participants in the local network. Raises OSError and ImportError."""
    from actors.discovery.lan import search

    return list(await search(run_id, own_host))
