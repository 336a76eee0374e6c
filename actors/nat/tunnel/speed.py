"""Measures the line between a member and a relay, which needs no other member.

After the token `MEASURE` and the same proof as for attaching, the member sends lines:

    `up N`, and N bytes      relay: `done`
    `down N`                 relay: N bytes

If the window of one connection may be what bounds it, as many follow as a link would take.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from actors.nat.tunnel.protocol import SILENCE_S, read_line, write_line
from actors.transport.streams.limits import MAX_RELAYED_STREAMS
from actors.transport.streams.stream_count import FULL_WINDOW_BYTES

MAX_BYTES = 512 << 20
"""What one measurement may move, in both directions together."""
MAX_S = 60.0
BLOCK_BYTES = 1 << 18
SIZES = tuple(1 << power for power in range(16, 28))
"""The transfers of one direction, until one takes `ENOUGH_S`. The earlier ones end TCP's slow start."""
ENOUGH_S = 1.0
Ends = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@dataclass(frozen=True)
class RelayLine:
    """What a link between a member and a relay carries."""

    up_mbps: float
    down_mbps: float
    round_trip_ms: float


async def measure(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, connect: Callable[[], Awaitable[Ends]] | None = None
) -> RelayLine:
    """Be the member of a measurement. `connect` returns a further connection. Raises OSError and ValueError."""
    first = [(reader, writer)]
    round_trip_s = min([await _seconds_of(first, "up", 0) for _ in range(3)])
    up = await _bytes_per_s(first, "up")
    down = await _bytes_per_s(first, "down")
    if connect is not None and max(up, down) * round_trip_s > FULL_WINDOW_BYTES:
        dials = await asyncio.gather(*(connect() for _ in range(MAX_RELAYED_STREAMS)), return_exceptions=True)
        if streams := [dial for dial in dials if not isinstance(dial, BaseException)]:  # a full relay allows fewer
            up = max(up, await _bytes_per_s(streams, "up"))
            down = max(down, await _bytes_per_s(streams, "down"))
    return RelayLine(8e-6 * up, 8e-6 * down, 1000 * round_trip_s)


async def _bytes_per_s(connections: Sequence[Ends], direction: str) -> float:
    for nbytes in SIZES:
        if (seconds := await _seconds_of(connections, direction, nbytes)) >= ENOUGH_S:
            break
    return len(connections) * nbytes / seconds


async def _seconds_of(connections: Sequence[Ends], direction: str, nbytes: int) -> float:
    """Return the time in which each connection has moved this many bytes."""

    async def transfer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        write_line(writer, f"{direction} {nbytes}")
        if direction == "up":
            await _send(writer, nbytes)
            await read_line(reader)
        else:
            await _receive(reader, nbytes)

    loop = asyncio.get_running_loop()
    began = loop.time()
    for failure in await asyncio.gather(*(transfer(*ends) for ends in connections), return_exceptions=True):
        if failure is not None:
            raise failure
    return loop.time() - began


async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Be the relay of a measurement. Raises OSError at its end, and ValueError for a request that it does not allow."""
    left = MAX_BYTES
    async with asyncio.timeout(MAX_S):
        while True:
            direction, count = (await read_line(reader)).split()
            nbytes = int(count)
            if not 0 <= nbytes <= left:
                raise ValueError("it asks for more bytes than a measurement may have")
            left -= nbytes
            if direction == "up":
                await _receive(reader, nbytes)
                write_line(writer, "done")
            else:
                await _send(writer, nbytes)


async def _send(writer: asyncio.StreamWriter, nbytes: int) -> None:
    for sent in range(0, nbytes, BLOCK_BYTES):
        block = bytes(min(BLOCK_BYTES, nbytes - sent))
        await asyncio.sleep(0)  # a connection that is always ready would keep the loop for itself
        writer.write(block)
        async with asyncio.timeout(SILENCE_S):
            await writer.drain()


async def _receive(reader: asyncio.StreamReader, nbytes: int) -> None:
    while nbytes:
        async with asyncio.timeout(SILENCE_S):
            block = await reader.read(min(BLOCK_BYTES, nbytes))
        if not block:
            raise ConnectionResetError("the connection has ended")
        nbytes -= len(block)
        await asyncio.sleep(0)  # a connection that is always ready would keep the loop for itself
