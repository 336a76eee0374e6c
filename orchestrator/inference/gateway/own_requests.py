"""Keeps foreign web pages away from a server on loopback."""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import urlsplit

from actors.transport.connections.address import is_loopback


def is_own_request(headers: Mapping[str, str]) -> bool:
    """Whether a request is from a program of this machine, or from the server's own page.

    A foreign page can let the browser send a request, which names its origin, or point its host name at this machine.
    """
    host = headers.get("Host", "")
    try:
        name = urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return False
    is_own_page = headers.get("Origin", f"http://{host}") == f"http://{host}"
    return is_loopback(name) and is_own_page and headers.get("Sec-Fetch-Site", "none") in ("none", "same-origin")
