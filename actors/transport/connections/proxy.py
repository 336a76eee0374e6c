"""HTTP and SOCKS5 proxies: which ones an address is dialled through, and the connection through one.

Some networks let connections out only through a proxy. `sockets.connect` asks `ways_to` for the *ways* to an address
(directly, or through which proxies), and calls `Proxy.connect` for each proxy that it tries.

`mesh.proxy` names the only way out. `HTTPS_PROXY` and `ALL_PROXY` are often meant for the web alone, so their proxies
are only further ways, beside the direct one. Neither applies to loopback, or to what `NO_PROXY` names.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import socket
from dataclasses import dataclass, replace
from typing import Any

from aiohappyeyeballs import start_connection

from actors.transport.connections.address import is_loopback, join_address, split_optional_port
from actors.transport.connections.proxy_protocols import SOCKS_MAX_BYTES, DeclinedError, ask_by_http, ask_by_socks
from actors.transport.connections.proxy_url import NO_PROXY, ProxyUrl, means_no_proxy

VARIABLES = ("HTTPS_PROXY", "ALL_PROXY")
PROXY_S = 3.0
"""The time that a proxy has to connect. It is below every caller's limit, so that the failure is known as its own."""
_HEAD_START_S = 0.25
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
    """A socket whose `getpeername` is the destination, not the proxy. A link dials its streams by that name."""

    destination: tuple[str, int] | None = None
    proxy: Proxy | None = None

    def getpeername(self) -> Any:
        """Return the host and port that were dialled. Raises OSError if the connection has ended."""
        connected = super().getpeername()
        return self.destination or connected


@dataclass(frozen=True)
class Proxy(ProxyUrl):
    """A proxy server, through which this process connects."""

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
        """Return the error for a proxy's code. The proxy's own words are left out: they might repeat the password."""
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


def variable(name: str) -> str:
    """Return the value of an environment variable, trying its name in lower case first."""
    return os.environ.get(name.lower()) or os.environ.get(name, "")


def own_ways() -> Ways:
    """Return the ways to an address that `NO_PROXY` does not exempt. A variable with an invalid URL is ignored."""
    named: list[Proxy] = []
    for url in filter(None, map(variable, VARIABLES)):
        with contextlib.suppress(ValueError):
            named.append(Proxy.parse(url))
    if _setting == NO_PROXY:
        return Ways()
    if not _setting:
        return Ways(tuple(dict.fromkeys(named)))
    chosen = Proxy.parse(_setting)
    # The setting may not contain a password, so take it from a variable that names the same proxy.
    with_password = (proxy for proxy in named if proxy.user and replace(proxy, user="", password="") == chosen)
    return Ways((next(with_password, chosen),), is_direct=False)


def ways_to(host: str, port: int) -> Ways:
    """Return the ways to a host."""
    if is_loopback(host):
        return Ways()
    exempt = variable("NO_PROXY").replace(",", " ").split()
    if any(_is_named(host, port, entry) for entry in exempt):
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
