"""The first bytes of a relayed connection, in plain text: who calls whom, signed.

What follows is a TLS connection between the two, of which a relay sees only ciphertext.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum

import msgpack

from actors.transport.connections.acceptor import RELAY_BYTE
from actors.unpacking import unpack_untrusted

KEY_BYTES = 32
TOKEN_BYTES = 16
SIGNATURE_BYTES = 64
MAX_BODY = 256
TO_TUNNEL = b"T1" + (3).to_bytes(16, "big")
"""The mark that goes before a request that is meant for a `tessera relay` itself, and not for the member behind its
port."""


class CallFor(Enum):
    """What a call is for. The value begins its token, which the relays of all releases pass on."""

    LANE = ""
    RELAYED_STREAM = b"STRM".hex()
    PUNCHED_STREAM = b"PNCH".hex()
    """Only the addresses are needed."""

    def new_token(self) -> str:
        """Return the token of a new call."""
        return self.value + secrets.token_hex(TOKEN_BYTES - len(self.value) // 2)

    @classmethod
    def of(cls, token: str) -> CallFor:
        """Return what the call with this token is for."""
        return next((one for one in cls if one.value and token.startswith(one.value)), cls.LANE)


@dataclass(frozen=True)
class RelayRequest:
    """A call, or the answer to one."""

    run_id: str
    sender: str
    """Peer id of who sends it."""
    to: str
    """Peer id of who is called; empty in an answer."""
    token: str
    """A random token of 32 hex digits: the answer names that of its call."""
    inside: str = ""
    """`host:port` of the sender without its NAT: by IPv6 if it has that, else for others behind the same router."""

    def encode(self, sign: Callable[[bytes], bytes]) -> bytes:
        """Return the bytes to send."""
        body: bytes = msgpack.packb(
            [self.run_id, bytes.fromhex(self.sender), bytes.fromhex(self.to), bytes.fromhex(self.token), self.inside]
        )
        return RELAY_BYTE + len(body).to_bytes(2, "big") + body + sign(_signed(body))


def _signed(body: bytes) -> bytes:
    return b"tessera/relay/2\n" + body


async def read_request(
    sock: socket.socket, verify: Callable[[str, bytes, bytes], bool], seconds: float
) -> RelayRequest | None:
    """Read a request from a socket; return None if it is malformed, not signed, or late. Raises OSError."""
    try:
        async with asyncio.timeout(seconds):
            length = int.from_bytes((await read_exactly(sock, 3))[1:], "big")
            if length > MAX_BODY:
                return None
            body = await read_exactly(sock, length)
            signature = await read_exactly(sock, SIGNATURE_BYTES)
    except TimeoutError, EOFError:
        return None
    request = _parse(body)
    return request if request is not None and verify(request.sender, _signed(body), signature) else None


async def read_exactly(sock: socket.socket, count: int) -> bytes:
    """Read this many bytes and no more. Raises EOFError and OSError."""
    data = b""
    while len(data) < count:
        part = await asyncio.get_running_loop().sock_recv(sock, count - len(data))
        if not part:
            raise EOFError
        data += part
    return data


def _parse(body: bytes) -> RelayRequest | None:
    try:
        run_id, sender, to, token, inside = unpack_untrusted(body)
    except ValueError, TypeError, msgpack.exceptions.UnpackException, RecursionError:
        return None
    if (
        type(run_id) is not str
        or type(inside) is not str
        or any(type(value) is not bytes for value in (sender, to, token))
    ):
        return None
    if len(sender) != KEY_BYTES or len(to) not in (0, KEY_BYTES) or len(token) != TOKEN_BYTES:
        return None
    return RelayRequest(run_id, sender.hex(), to.hex(), token.hex(), inside)
