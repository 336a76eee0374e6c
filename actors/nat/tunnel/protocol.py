"""What the members of a club and a relay say to each other. TLS runs from end to end.

Each such connection begins with `GREETING` and a token. With `AS_HOST` or `AS_MEMBER`, it is the control connection,
which carries lines of text:

    relay: a random challenge      member: `RelayPass.proof`      relay: `attached`, or `refused`
    relay: TOKEN HOST:PORT, for each connection that begins otherwise
    relay: `call` or `answer`, TOKEN and addresses, for a `RelayCall` or a `RelayAnswer`
    member: an empty line every `PING_S`, which the relay returns

Whoever simply connects to the relay's port reaches the host, or, while it is off, the member that has attached first.
That one answers the token with a new connection, and the relay joins the two. With the token `CALL`, a `RelayRequest`
follows, and the relay introduces any two members as a member with an open port would.

A host whose pass the relay cannot check attaches with `ATTACH` and its own signature, and gets no calls. `speed.py` has
what follows the token `MEASURE`, and `held_mail.py` what follows `MAIL`.
"""

from __future__ import annotations

import asyncio

from actors.nat.relay.request import TO_TUNNEL
from actors.transport.connections.messages import RelayAnswer, RelayCall

GREETING = TO_TUNNEL[:2]
CALL = TO_TUNNEL[2:]
TOKEN_BYTES = 16
ATTACH = bytes(TOKEN_BYTES)
AS_HOST, AS_MEMBER, MEASURE, MAIL = (number.to_bytes(TOKEN_BYTES, "big") for number in (1, 2, 4, 5))  # 3 is CALL
ATTACHED = "attached"
REFUSED = "refused"
DEFAULT_PORT = 7470
MAX_LINE = 1024
MAX_WAITING = 128
"""Connections that the relay has not joined yet."""
PING_S = 3.0
"""A member notices within this time that the relay's machine has restarted. Pings also keep its routers' entries."""
SILENCE_S = 20.0
"""The limit of every wait for the other side."""


def signed_text(challenge: str) -> bytes:
    """Return what a member signs. The prefix keeps a relay from getting a signature for any other purpose."""
    return b"tessera/tunnel/1\n" + challenge.encode()


def line_of(message: RelayCall | RelayAnswer) -> str:
    """Return a message as a line. A member chooses one of its addresses, so whatever is no plain word is left out."""
    addresses = (one for one in message.addresses if one.isascii() and one.isprintable() and " " not in one)
    return " ".join(["call" if isinstance(message, RelayCall) else "answer", message.token, *addresses])


def message_in(line: str) -> RelayCall | RelayAnswer | None:
    """Return the message of `line_of`, or None for another line."""
    match line.split():
        case ["call", token, *addresses]:
            return RelayCall(token, tuple(addresses))
        case ["answer", token, *addresses]:
            return RelayAnswer(token, tuple(addresses))
    return None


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
