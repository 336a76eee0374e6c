"""The port of a door. Anybody can connect, so each address gets a fair share of it, and each connection a deadline."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections import Counter
from collections.abc import Callable

from actors.transport.connections.acceptor import FairPlaces, FairRate, MemberSources, source_of
from actors.transport.connections.listener_thread import ListenerThread
from orchestrator.open_run.admission.messages import MAX_REQUEST_BYTES, PADDING_FOLLOWS, halves, read_request

log = logging.getLogger("tessera.door")
REQUESTS_PER_S = 400.0
"""A full queue asks about 170 times a second."""
MAX_CONNECTIONS = 256
MAX_MEASURED = 4
"""Uplinks that are measured at once. More would measure the door's own downlink."""
REQUEST_S = 10.0
PADDING_S = 60.0
TURN_S = 10.0
RETURN_S = 30.0
"""How long a machine waits for the measurement of its downlink, and how long that may take."""
CHUNK = 64 << 10

Respond = Callable[..., bytes]
"""Takes a request, its source and its measured uplink in Mbit/s, and returns the frame of the answer. A measured
downlink is a fourth argument."""


class DoorPort(ListenerThread):
    """Listens in a thread while the block lasts, and calls `respond` there. Entering it raises OSError."""

    def __init__(self, host: str, port: int, respond: Respond) -> None:
        super().__init__("door")
        self._address = host, port
        self._respond = respond
        self._rate = FairRate(REQUESTS_PER_S, MemberSources())
        self._places = FairPlaces[asyncio.StreamWriter](MAX_CONNECTIONS, MemberSources())
        self._measured: set[str] = set()
        self._sending = asyncio.Lock()
        """Downlinks are measured one at a time, since they would divide the door's own uplink, which the run needs."""
        self._server: asyncio.Server | None = None
        self.refused: Counter[str] = Counter()
        """The connections that got no answer, by reason."""

    @property
    def port(self) -> int:
        """The port at which it listens."""
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    async def _listen(self) -> None:
        self._server = await asyncio.start_server(self._serve, *self._address, limit=CHUNK)

    async def _stop_listening(self) -> None:
        if self._server is not None:
            self._server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = writer.get_extra_info("peername")
        source = source_of(peer[0]) if peer else ""
        try:
            if not self._rate.take(source, self._loop.time()):
                self._refuse("an address asks too often")
                return
            if (displaced := self._places.add(writer, source)) is not None:
                displaced.transport.abort()
            await self._answer(reader, writer, source)
        except OSError, EOFError:  # a TimeoutError is an OSError
            self._refuse("a connection was too slow, or broke")
        except ValueError:
            self._refuse("a request was malformed")
        finally:
            self._places.remove(writer)
            writer.transport.abort()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: str) -> None:
        async with asyncio.timeout(REQUEST_S):
            length = int.from_bytes(await reader.readexactly(4), "big")
            if length > MAX_REQUEST_BYTES:
                raise ValueError("it is too long")
            request = read_request(await reader.readexactly(length))
        rates = [0.0]
        if request.padding and source not in self._measured and len(self._measured) < MAX_MEASURED:
            self._measured.add(source)
            try:
                async with asyncio.timeout(PADDING_S):
                    writer.write(b"\1")
                    rates = [await self._measure(reader, request.padding)]
                if request.takes_padding:
                    rates.append(await self._measure_downlink(reader, writer, request.padding))
            finally:
                self._measured.discard(source)
        elif request.padding:
            writer.write(b"\0")
        async with asyncio.timeout(REQUEST_S):
            writer.write(self._respond(request, source, *rates))
            writer.close()
            with contextlib.suppress(ConnectionError):
                await writer.wait_closed()

    async def _measure(self, reader: asyncio.StreamReader, size: int) -> float:
        """Return the Mbit/s of the second half of the padding."""
        began = 0.0
        for part in halves(size):
            began = self._loop.time()
            for offset in range(0, part, CHUNK):
                await reader.readexactly(min(CHUNK, part - offset))
        return 8e-6 * (size // 2) / max(1e-4, self._loop.time() - began)

    async def _measure_downlink(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, size: int) -> float:
        """Send padding, and return the Mbit/s of its second half; 0 if other machines keep the door busy."""
        try:
            async with asyncio.timeout(TURN_S):
                await self._sending.acquire()
        except TimeoutError:
            return 0.0
        try:
            async with asyncio.timeout(RETURN_S):
                writer.write(PADDING_FOLLOWS + secrets.token_bytes(size))
                await reader.readexactly(1)
                began = self._loop.time()
                await reader.readexactly(1)
        finally:
            self._sending.release()
        return 8e-6 * (size // 2) / max(1e-4, self._loop.time() - began)

    def _refuse(self, reason: str) -> None:
        self.refused[reason] += 1
        if self.refused[reason].bit_count() == 1:
            log.info("The admission server has given no answer %d times, because %s", self.refused[reason], reason)
