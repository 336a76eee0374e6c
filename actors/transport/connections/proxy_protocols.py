"""Asks a proxy for a connection: by HTTP's CONNECT (RFC 9110, section 9.3.6), or by SOCKS5 (RFC 1928 and 1929).

User and password are sent as the bytes that their URL has, as curl does. No byte beyond the proxy's answer is read,
and none of that answer is left, since TLS reads next.
"""

from __future__ import annotations

import asyncio
import base64
import ipaddress
import re
import socket
from http import HTTPStatus

from actors.transport.connections.address import join_address

SOCKS_MAX_BYTES = 255
"""The longest user and the longest password of SOCKS5."""
_MAX_HEAD_BYTES = 16 << 10
_STATUS_LINE = re.compile(rb"HTTP/\d\.\d +(\d{3})")
_SOCKS = 5
_WITHOUT_PASSWORD = 0
_WITH_PASSWORD = 2
_PASSWORD_VERSION = 1
_CONNECT = 1
# The kinds of addresses.
_IPV4 = 1
_NAME = 3
_IPV6 = 4


class DeclinedError(Exception):
    """The proxy has answered with a status of HTTP or a code of SOCKS. A wrong or missing password is 407 in both."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


async def ask_by_http(sock: socket.socket, host: str, port: int, user: bytes, password: bytes) -> None:
    """Make a connection to a proxy lead to a host. Raises DeclinedError, or OSError if no HTTP proxy answers."""
    address = join_address(host, port)
    lines = [f"CONNECT {address} HTTP/1.1", f"Host: {address}", "User-Agent: tessera"]
    if user or password:
        lines.append(f"Proxy-Authorization: Basic {base64.b64encode(user + b':' + password).decode()}")
    await asyncio.get_running_loop().sock_sendall(sock, "\r\n".join([*lines, "", ""]).encode())
    status = await _read_status(sock)
    while status < HTTPStatus.OK:  # an interim answer
        status = await _read_status(sock)
    if status >= HTTPStatus.MULTIPLE_CHOICES:
        raise DeclinedError(status)


async def _read_status(sock: socket.socket) -> int:
    """Read the head of an answer, up to its empty line."""
    head = await _read(sock, len("HTTP/"))
    while head.startswith(b"HTTP/") and not head.endswith((b"\n\r\n", b"\n\n")) and len(head) < _MAX_HEAD_BYTES:
        head += await _read(sock, 1)
    match = _STATUS_LINE.match(head)
    if match is None or len(head) >= _MAX_HEAD_BYTES:
        raise ConnectionError("the answer is not that of an HTTP proxy")
    return int(match[1])


async def ask_by_socks(sock: socket.socket, host: str, port: int, user: bytes, password: bytes) -> None:
    """Make a connection to a proxy lead to a host. Raises DeclinedError, or OSError if no SOCKS5 proxy answers."""
    loop = asyncio.get_running_loop()
    methods = [_WITH_PASSWORD, _WITHOUT_PASSWORD] if user else [_WITHOUT_PASSWORD]
    await loop.sock_sendall(sock, bytes([_SOCKS, len(methods), *methods]))
    version, method = await _read(sock, 2)
    if version != _SOCKS:
        raise ConnectionError("the answer is not that of a SOCKS5 proxy")
    if method not in methods:
        raise DeclinedError(HTTPStatus.PROXY_AUTHENTICATION_REQUIRED)
    if method == _WITH_PASSWORD:
        await loop.sock_sendall(sock, bytes([_PASSWORD_VERSION]) + _counted(user) + _counted(password))
        _, failure = await _read(sock, 2)
        if failure:
            raise DeclinedError(HTTPStatus.PROXY_AUTHENTICATION_REQUIRED)

    await loop.sock_sendall(sock, bytes([_SOCKS, _CONNECT, 0]) + _socks_host(host) + port.to_bytes(2, "big"))
    _, code = await _read(sock, 2)
    if code:
        raise DeclinedError(code)
    # The answer ends with the host and the port from which the proxy has connected.
    _, kind = await _read(sock, 2)
    host_bytes = {_IPV4: 4, _IPV6: 16}.get(kind) or (await _read(sock, 1))[0]
    await _read(sock, host_bytes + 2)


def _socks_host(host: str) -> bytes:
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:  # the proxy resolves a name
        return bytes([_NAME]) + _counted(host.encode())
    return bytes([_IPV4 if ip.version == 4 else _IPV6]) + ip.packed


def _counted(text: bytes) -> bytes:
    """Return the bytes with their length in front, as SOCKS5 encodes strings."""
    return bytes([len(text)]) + text


async def _read(sock: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        part = await asyncio.get_running_loop().sock_recv(sock, count - len(data))
        if not part:
            raise ConnectionResetError("the proxy has ended the connection")
        data += part
    return data
