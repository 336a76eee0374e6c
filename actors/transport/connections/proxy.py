"""HTTP and SOCKS5 proxies: which ones an address is dialled through, and the connection through one.

`mesh.proxy` names the only way out. `HTTPS_PROXY` and `ALL_PROXY` are often meant for the web alone, so their proxies
are only further ways, beside the direct one. Neither applies to loopback, or to what `NO_PROXY` names.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import ipaddress
import os
import re
import socket
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote, urlsplit

from aiohappyeyeballs import start_connection

from actors.transport.connections.address import is_loopback, join_address, parse_host, split_optional_port

NO_PROXY = "none"
"""The value of `mesh.proxy` with which the variables do not count."""
VARIABLES = ("HTTPS_PROXY", "ALL_PROXY")
PROXY_S = 3.0
"""The time that a proxy has to connect. It is below every caller's limit, so that the failure is known as its own."""
_HEAD_START_S = 0.25
_WORDS_FOR_NONE = (NO_PROXY, "off", "no", "false", "null", "direct", "disabled", "0")
_WORDS_FOR_SOME = ("on", "yes", "true", "auto", "default", "system", "env", "http", "https", "socks", "socks5")
"""What people write for a setting, and what would otherwise pass as the name of a host."""
_DEFAULT_PORTS = {"http": 80, "socks5": 1080}
_SOCKS_FORBIDDEN = 2
_SOCKS_REFUSED = 5
_setting = ""


class ProxyError(OSError):
    """A connection through a proxy has failed. The message is a clause for users, and has no password."""


class PeerNotReachedError(ProxyError):
    """The proxy works, but has not reached the address."""


class RefusedError(PeerNotReachedError, ConnectionRefusedError):
    """The proxy has reached the machine, and nothing listens at the port."""


class ProxiedSocket(socket.socket):
    """Names the destination as its peer, and not the proxy. A link dials its further streams by that name."""

    destination: tuple[str, int] | None = None
    proxy: Proxy | None = None

    def getpeername(self) -> Any:
        """Return the host and port that were dialled. Raises OSError if the connection has ended."""
        connected = super().getpeername()
        return self.destination or connected


@dataclass(frozen=True)
class Proxy:
    """A proxy server. Its text has no user and no password."""

    scheme: str
    host: str
    port: int
    user: str = field(default="", repr=False)
    password: str = field(default="", repr=False)

    @classmethod
    def parse(cls, url: str) -> Proxy:
        """Return the proxy of a URL, which is one of HTTP if it has no scheme. Raises ValueError, without the URL."""
        is_word = url.strip().lower() in (*_WORDS_FOR_NONE, *_WORDS_FOR_SOME)
        with contextlib.suppress(ValueError):
            parts = urlsplit(url.strip() if "://" in url else f"http://{url.strip()}")
            scheme = "socks5" if parts.scheme == "socks5h" else parts.scheme
            is_server = parts.path in ("", "/") and not (parts.query or parts.fragment)
            if scheme in _DEFAULT_PORTS and is_server and not is_word:
                host = parse_host(parts.hostname or "")
                port = parts.port or _DEFAULT_PORTS[scheme]
                # Bytes that are no UTF-8 stay what they are.
                user = unquote(parts.username or "", errors="surrogateescape")
                password = unquote(parts.password or "", errors="surrogateescape")
                return cls(scheme, host, port, user, password)
        raise ValueError("is neither http://HOST:PORT nor socks5://HOST:PORT")

    def __str__(self) -> str:
        return f"{self.scheme}://{join_address(self.host, self.port)}"

    async def connect(self, host: str, port: int) -> ProxiedSocket:
        """Return a non-blocking connection to a host, whose name the proxy resolves. Raises ProxyError."""
        address = join_address(host, port)
        user, password = (text.encode(errors="surrogateescape") for text in (self.user, self.password))
        if self.scheme == "socks5" and max(len(user), len(password)) > SOCKS_MAX_BYTES:
            raise ProxyError(f"the proxy {self} takes no user or password of more than {SOCKS_MAX_BYTES} bytes")
        ask = ask_by_http if self.scheme == "http" else ask_by_socks
        with contextlib.ExitStack() as stack:
            try:
                async with asyncio.timeout(PROXY_S):
                    plain = stack.enter_context(await self.reach())
                    await ask(plain, host, port, user, password)
            except TimeoutError:
                raise PeerNotReachedError(f"the proxy {self} has not connected to {address} in time") from None
            except DeclinedError as error:
                raise self._refusal(error.code, address) from None
            except ProxyError:
                raise
            except OSError:
                raise ProxyError(f"the proxy {self} has ended the connection, or is of another kind") from None
            sock = ProxiedSocket(fileno=plain.detach())
        sock.setblocking(False)
        sock.destination = host, port
        sock.proxy = self
        return sock

    async def reach(self) -> socket.socket:
        """Return a connection to the proxy itself. Raises ProxyError."""
        try:
            infos = await asyncio.get_running_loop().getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)
            return await start_connection(infos, happy_eyeballs_delay=_HEAD_START_S if len(infos) > 1 else None)
        except socket.gaierror:
            raise ProxyError(f"the proxy {self} cannot be reached: its name is not known") from None
        except OSError as error:
            why = os.strerror(error.errno) if error.errno else "none of its addresses answers"
            raise ProxyError(f"the proxy {self} cannot be reached: {why}") from None

    def _refusal(self, code: int, address: str) -> ProxyError:
        """The proxy's own words are not passed on, since they might repeat the password."""
        if code in (401, 407):
            wrong = "does not accept the user and password" if self.user else "asks for a user and a password"
            return ProxyError(f"the proxy {self} {wrong}")
        if code in (403, 405, _SOCKS_FORBIDDEN):
            return ProxyError(f"the proxy {self} does not allow connections to {address}")
        if code == _SOCKS_REFUSED:
            return RefusedError(f"the proxy {self} finds that nothing listens at {address}")
        return PeerNotReachedError(f"the proxy {self} cannot reach {address} (its code is {code:d})")


@dataclass(frozen=True)
class Ways:
    """How an address may be dialled."""

    proxies: tuple[Proxy, ...] = ()
    is_direct: bool = True
    """Whether a direct connection is tried."""


def use_proxy(setting: str) -> None:
    """Let all later connections of this process follow a value of `mesh.proxy` that `check_setting` accepts."""
    global _setting
    _setting = NO_PROXY if means_no_proxy(setting) else setting


def check_setting(setting: str) -> None:
    """Raise ValueError, which does not repeat the value, unless `mesh.proxy` may have it."""
    if "@" in setting:
        raise ValueError("must have no user or password, since reports show it. Put the whole URL into ALL_PROXY")
    if setting and not means_no_proxy(setting):
        Proxy.parse(setting)


def means_no_proxy(value: str) -> bool:
    """Whether a setting or a variable is a word such as `none` or `off`."""
    return value.strip().lower() in _WORDS_FOR_NONE


def variable(name: str) -> str:
    """Return the value of a variable, whose name counts in lower case first."""
    return os.environ.get(name.lower()) or os.environ.get(name, "")


def own_ways() -> Ways:
    """Return the ways to an address that is not exempt. A variable that cannot be read does not count."""
    named: list[Proxy] = []
    for url in filter(None, map(variable, VARIABLES)):
        with contextlib.suppress(ValueError):
            named.append(Proxy.parse(url))
    if _setting == NO_PROXY:
        return Ways()
    if not _setting:
        return Ways(tuple(dict.fromkeys(named)))
    chosen = Proxy.parse(_setting)
    with_password = (proxy for proxy in named if proxy.user and replace(proxy, user="", password="") == chosen)
    return Ways((next(with_password, chosen),), is_direct=False)


def ways_to(host: str, port: int) -> Ways:
    """Return the ways to a host."""
    if is_loopback(host) or any(
        _is_named(host, port, entry) for entry in variable("NO_PROXY").replace(",", " ").split()
    ):
        return Ways()
    return own_ways()


def _is_named(host: str, port: int, entry: str) -> bool:
    """Whether an entry of `NO_PROXY` names a host: `*`, a network, a host or a domain, perhaps with a port."""
    if entry == "*":
        return True
    try:
        if "/" in entry:
            return ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
        name, named_port = split_optional_port(entry.lstrip("*."))
    except ValueError:
        return False
    return named_port in (None, port) and (host == name or host.endswith(f".{name}"))


# Asks a proxy for a connection: by HTTP's CONNECT (RFC 9110, section 9.3.6), or by SOCKS5 (RFC 1928 and 1929).
#
# User and password are sent as the bytes that their URL has, as curl does. No byte beyond the proxy's answer is read,
# and none of that answer is left, since TLS reads next.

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
    found = _STATUS_LINE.match(head)
    if found is None or len(head) >= _MAX_HEAD_BYTES:
        raise ConnectionError("the answer is not that of an HTTP proxy")
    return int(found[1])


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
    return bytes([len(text)]) + text


async def _read(sock: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        part = await asyncio.get_running_loop().sock_recv(sock, count - len(data))
        if not part:
            raise ConnectionResetError("the proxy has ended the connection")
        data += part
    return data
