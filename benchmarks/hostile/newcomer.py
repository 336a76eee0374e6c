"""A certified newcomer that is far away: how long it takes until a participant has accepted its gossip connection."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import time

from actors.transport.connections.address import split_address
from actors.transport.connections.messages import LINK_MESSAGES, Hello
from actors.transport.connections.version import PROTOCOL, SOFTWARE
from actors.transport.gossip.gossip_connection import FrameKind
from actors.transport.security.identity import Identity
from actors.transport.security.tls import client_context
from actors.transport.wire.schema import Lane
from tests.worlds.runtime.numpy_model import RUN

SOURCE = "127.2.0.1"
"""Its address: no participant has it."""

# The pause between two attempts doubles from the first to the second, as for links.
MIN_PAUSE_S = 0.05
MAX_PAUSE_S = 1.0


class DistantRoute:
    """Forwards connections to an address as if it were far away.

    Args:
        address: `host:port` of the destination.
        round_trip_s: for packets there and back.
    """

    def __init__(self, address: str, round_trip_s: float) -> None:
        self._address = address
        self._round_trip_s = round_trip_s
        self._tasks: list[asyncio.Task[None]] = []

    async def open(self) -> asyncio.Server:
        """Listen on a free port."""
        return await asyncio.start_server(self._accept, "127.0.0.1", 0)

    async def close(self) -> None:
        """End all connections."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.append(asyncio.get_running_loop().create_task(self._forward(reader, writer)))

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(1.5 * self._round_trip_s)  # SYN, SYN-ACK, and the first bytes
        host, port = split_address(self._address)
        with contextlib.suppress(OSError):
            there, back = await asyncio.open_connection(host, port, local_addr=(SOURCE, 0))
            await asyncio.gather(self._pump(reader, back, 0.0), self._pump(there, writer, self._round_trip_s / 2))
            return
        writer.close()

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float) -> None:
        """Pass bytes on after a delay. The first ones of the newcomer were on their way while the connection formed."""
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                loop.call_later(delay_s, writer.write, data)
                delay_s = self._round_trip_s / 2
        loop.call_later(delay_s, writer.close)


async def dial_s(identity: Identity, address: str, round_trip_s: float, timeout_s: float) -> float:
    """Return the seconds until a participant's hello arrives, with further attempts after failures."""
    route = DistantRoute(address, round_trip_s)
    server = await route.open()
    host, port = server.sockets[0].getsockname()
    began = time.monotonic()
    pause = MIN_PAUSE_S
    taken = timeout_s
    while taken == timeout_s and time.monotonic() - began < timeout_s:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):  # TimeoutError and SSLError are OSErrors
            async with asyncio.timeout(timeout_s):
                await _greet(identity, host, port)
                taken = time.monotonic() - began
                continue
        await asyncio.sleep(pause)
        pause = min(MAX_PAUSE_S, 2 * pause)
    server.close()
    await route.close()
    return taken


async def _greet(identity: Identity, host: str, port: int) -> None:
    context: ssl.SSLContext = client_context(identity, gossip=True)
    reader, writer = await asyncio.open_connection(host, port, ssl=context, server_hostname="")
    try:
        body = LINK_MESSAGES.encode(Hello(PROTOCOL, SOFTWARE, RUN, Lane.CONTROL, identity.name, "new", 0, ""))
        writer.write(bytes((FrameKind.HELLO, *len(body).to_bytes(3, "big"))) + body)
        await reader.readexactly(4)
    finally:
        writer.transport.abort()
