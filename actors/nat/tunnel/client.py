"""A member's end of a reverse tunnel: keeps a control connection to a relay, and dials back for each new caller."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import re
import socket
from collections.abc import AsyncIterator

from actors.nat.relay.relayed import CONNECT_S, tunnel_peer
from actors.nat.tunnel import held_mail, protocol, speed
from actors.nat.tunnel.protocol import read_line, write_line
from actors.nat.tunnel.relay_pass import RelayPass
from actors.transport.connections.address import split_address
from actors.transport.connections.proxy import ProxyError
from actors.transport.connections.sockets import connect_within
from actors.transport.relays import Accept, GuestSocket, Relays
from actors.transport.security.identity import Identity

logger = logging.getLogger("tessera.transport")
RETRY_S = 1.0


@contextlib.asynccontextmanager
async def attached(relay: str, identity: Identity, *, is_host: bool = True) -> AsyncIterator[asyncio.StreamReader]:
    """Keep a control connection to the relay at `host:port`, and yield its reader. Raises OSError and ValueError."""
    async with contextlib.AsyncExitStack() as stack:
        try:
            token = protocol.AS_HOST if is_host else protocol.AS_MEMBER
            reader = await stack.enter_async_context(_attached(relay, identity, token))
        except ConnectionResetError, ValueError:  # the relay may have been started with a later host's key
            if not is_host:
                raise
            reader = await stack.enter_async_context(_attached(relay, identity, protocol.ATTACH))
        yield reader


@contextlib.asynccontextmanager
async def _attached(relay: str, identity: Identity, token: bytes) -> AsyncIterator[asyncio.StreamReader]:
    reader, writer = await asyncio.open_connection(sock=await _greet(relay, token), limit=protocol.MAX_LINE)

    async def ping() -> None:
        while True:
            await asyncio.sleep(protocol.PING_S)
            write_line(writer, "")

    with contextlib.ExitStack() as stack:
        stack.callback(writer.transport.abort)
        challenge = await read_line(reader)
        if token == protocol.ATTACH:
            write_line(writer, identity.sign(protocol.signed_text(challenge)).hex())
        else:
            write_line(writer, RelayPass.of(identity).proof(identity, challenge))
        if (answer := await read_line(reader)) != protocol.ATTACHED:
            raise ValueError("it was started with another key" if answer == protocol.REFUSED else "it is no relay")
        stack.callback(asyncio.create_task(ping()).cancel)
        yield reader


async def check_relay(relay: str) -> None:
    """Raise OSError or ValueError unless a relay answers at `host:port`. Attaching would displace a running member."""
    reader, writer = await asyncio.open_connection(sock=await _greet(relay, protocol.AS_MEMBER))
    with contextlib.closing(writer):
        if not re.fullmatch("[0-9a-f]{32}", await read_line(reader)):
            raise ValueError("it is no relay")


async def measure_relay(relay: str, identity: Identity) -> speed.RelayLine:
    """Measure the line to a relay. Raises OSError and ValueError."""
    with contextlib.ExitStack() as stack:

        async def connect() -> speed.Ends:
            sock = await _greet(relay, protocol.MEASURE)
            reader, writer = await asyncio.open_connection(sock=sock, limit=speed.BLOCK_BYTES)
            stack.callback(writer.close)
            write_line(writer, RelayPass.of(identity).proof(identity, await read_line(reader)))
            await read_line(reader)
            return reader, writer

        return await speed.measure(*await connect(), connect)


async def exchange_letters(relay: str, identity: Identity, letter: bytes) -> dict[str, bytes]:
    """See `held_mail.exchange`. Raises OSError and ValueError."""
    reader, writer = await asyncio.open_connection(sock=await _greet(relay, protocol.MAIL))
    with contextlib.closing(writer):
        write_line(writer, RelayPass.of(identity).proof(identity, await read_line(reader)))
        return await held_mail.exchange(reader, writer, letter)


def described(error: Exception) -> str:
    """Return why a relay cannot be used, for a sentence."""
    if isinstance(error, ProxyError):
        return str(error)
    return "nothing listens there" if isinstance(error, ConnectionRefusedError) else str(error) or "no answer"


async def keep_tunnel(
    relay: str, identity: Identity, accept: Accept, calls: Relays | None = None, *, is_host: bool = True
) -> None:
    """Accept the connections that arrive at a relay, and attach again whenever it is lost. Runs until cancelled.

    Meanwhile `calls` reaches other members through it.
    """
    tunnels = set[str]() if calls is None else calls.tunnels
    fetches: set[asyncio.Task[None]] = set()
    is_lost = False
    try:
        while True:
            try:
                async with attached(relay, identity, is_host=is_host) as reader:
                    if is_lost:
                        logger.warning("The relay at %s answers now.", relay)
                    is_lost = False
                    tunnels.add(relay)
                    while True:
                        line = await read_line(reader)
                        if (message := protocol.message_in(line)) is not None:
                            if calls is not None:
                                calls.on_message(tunnel_peer(relay), message)
                        elif line and len(fetches) < protocol.MAX_WAITING:  # otherwise its guest connects again
                            fetches.add(task := asyncio.create_task(_fetch(relay, line, accept)))
                            task.add_done_callback(fetches.discard)
            except (OSError, ValueError) as error:
                if not is_lost:
                    logger.warning("The relay at %s cannot be used (%s). It is tried again.", relay, described(error))
                is_lost = True
            tunnels.discard(relay)
            await asyncio.sleep(RETRY_S)
    finally:
        for task in fetches:
            task.cancel()
        await asyncio.gather(*fetches, return_exceptions=True)


async def _fetch(relay: str, call: str, accept: Accept) -> None:
    try:
        token, address = call.split()
        host, port = split_address(address)
        guest = str(ipaddress.ip_address(host)), port
        sock = GuestSocket(fileno=(await _greet(relay, bytes.fromhex(token))).detach())
    except (OSError, ValueError) as error:
        logger.info("cannot fetch a connection from the relay at %s: %s", relay, described(error))
    else:
        sock.guest = guest
        accept(sock, guest)


async def _greet(relay: str, token: bytes) -> socket.socket:
    with await connect_within(relay, CONNECT_S) as sock:
        sock.send(protocol.GREETING + token)  # the buffer of a new socket has room for it
        return sock.dup()
