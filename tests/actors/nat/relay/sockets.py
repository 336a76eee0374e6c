"""Connected sockets without a transport."""

from __future__ import annotations

import asyncio
import socket


def connected() -> tuple[socket.socket, socket.socket]:
    """Return both ends of a TCP connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        one = socket.create_connection(listener.getsockname())
        other, _ = listener.accept()
    for end in (one, other):
        end.setblocking(False)
    return one, other


async def read(sock: socket.socket) -> bytes:
    """Return what arrives next; empty if the other side has closed the connection."""
    async with asyncio.timeout(60):
        return await asyncio.get_running_loop().sock_recv(sock, 1 << 16)
