"""What a host and its relay say to each other. Guests know nothing of it: to them, the relay's port is the host's.

Each connection of the host begins with `GREETING` and a token. With the token `ATTACH`, it is the control connection,
which carries lines of text:

    relay: a random challenge      host: its signature      relay: `attached`, or `refused`
    relay: TOKEN HOST:PORT, for each guest that connects
    host: an empty line every `PING_S`, which the relay returns

The host answers each token with a new connection, and the relay joins that to the guest's. TLS runs from end to end.
"""

from __future__ import annotations

import asyncio

GREETING = b"T1"
TOKEN_BYTES = 16
ATTACH = bytes(TOKEN_BYTES)
ATTACHED, REFUSED = "attached", "refused"
DEFAULT_PORT = 7470
MAX_LINE = 256
MAX_WAITING = 128
"""Connections that the relay has not joined yet."""
PING_S = 3.0
"""A host notices within this time that the relay's machine has restarted. Pings also keep its routers' entries."""
SILENCE_S = 20.0
"""The limit of every wait for the other side."""


def signed_text(challenge: str) -> bytes:
    """Return what the host signs. The prefix keeps a relay from getting a signature for any other purpose."""
    return b"tessera/tunnel/1\n" + challenge.encode()


async def read_line(reader: asyncio.StreamReader) -> str:
    """Return the next line of a control connection. Raises OSError at its end, and ValueError for what is no line."""
    async with asyncio.timeout(SILENCE_S):
        line = await reader.readline()
    if not line.endswith(b"\n"):
        raise ConnectionResetError("the connection has ended")
    return line[:-1].decode("ascii")


def write_line(writer: asyncio.StreamWriter, line: str) -> None:
    """Send a line, or end the connection if the other side has stopped reading."""
    if writer.transport.get_write_buffer_size() > MAX_WAITING * MAX_LINE:
        writer.transport.abort()
    elif not writer.is_closing():
        writer.write(f"{line}\n".encode())
