"""Direct connections between two participants behind routers, by TCP simultaneous open (RFC 9293, section 3.5).

A router lets packets in from where its home has sent some to. So both connect to each other, from ports that the other
one's router shows as well (Ford, Srisuresh, Kegel: "Peer-to-Peer Communication Across Network Address Translators",
2005). They know these addresses from the relay, to which both have connected from the same ports. It does not matter
who is first: the later packet finds an open way. Each also listens, because some routers let everybody in, and others
use another port for each destination.

Routers do not translate IPv6, and only filter it. So it works behind every kind of NAT, and is tried first.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import Callable, Sequence

from actors.transport.connections.address import is_loopback, join_address, split_address
from actors.transport.connections.sockets import HEAD_START_S, address_of, own_addresses, set_options, share_port

Found = Callable[[socket.socket, str], None]

PUNCH_S = 8.0
"""Both try for this long. Lost packets are sent again after a second and after three; busy participants begin late."""
_FIRST_PAUSE_S = 0.05
"""The seconds between two attempts after a router has refused the first one; it doubles."""
_GLOBAL_IPV6 = ipaddress.IPv6Network("2000::/3")


def inside_address(local: tuple[str, int]) -> str:
    """Return where a participant that punches from `local` is reached without a NAT: by IPv6, or in its own network."""
    return join_address(*_local_addresses(local)[0])


def _local_addresses(local: tuple[str, int]) -> list[tuple[str, int]]:
    """Return one for each IP version, IPv6 first."""
    host, port = local
    ipv6 = None if ":" in host or is_loopback(host) else own_addresses().get("IPv6")
    return [(ipv6, port), local] if ipv6 and ipaddress.ip_address(ipv6) in _GLOBAL_IPV6 else [local]


async def punch(local: tuple[str, int], addresses: Sequence[str], found: Found) -> None:
    """Try to connect to a participant that does the same. Ends after `PUNCH_S`, or when it is cancelled.

    Args:
        local: the address from which this participant has connected to the relay.
        addresses: where the other one may be.
        found: takes each connection that forms, with the address to which it leads. There may be several, and they may
            lead to anybody.
    """
    loop = asyncio.get_running_loop()
    dials: list[asyncio.Task[None]] = []
    with contextlib.ExitStack() as listeners:
        try:
            for own in _local_addresses(local):
                with contextlib.suppress(OSError):  # another program has this port in one IP version
                    listener = listeners.enter_context(_bound(own))
                    listener.listen()
                    loop.add_reader(listener, _accept, listener, found)
                    listeners.callback(loop.remove_reader, listener)
                    alike = [address for address in addresses if address.startswith("[") == (":" in own[0])]
                    delay = HEAD_START_S if dials else 0.0
                    dials += [loop.create_task(_dial(own, address, found, delay)) for address in alike]
            await asyncio.sleep(PUNCH_S)
        finally:
            for dial in dials:
                dial.cancel()
            await asyncio.gather(*dials, return_exceptions=True)


async def punch_one(local: tuple[str, int], addresses: Sequence[str]) -> socket.socket | None:
    """Return the first connection that forms, or None."""
    taken: list[socket.socket] = []
    enough = asyncio.Event()

    def take(sock: socket.socket, address: str) -> None:
        taken.append(sock)
        enough.set()

    attempt = asyncio.get_running_loop().create_task(punch(local, addresses, take))
    attempt.add_done_callback(lambda task: enough.set())
    try:
        try:
            await enough.wait()
        finally:
            attempt.cancel()
            await asyncio.gather(attempt, return_exceptions=True)
        return taken.pop(0) if taken else None
    finally:  # also if the caller is cancelled while the attempt ends
        for sock in taken:
            sock.close()


def _bound(local: tuple[str, int]) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in local[0] else socket.AF_INET, socket.SOCK_STREAM)
    try:
        set_options(sock, None)
        sock.setblocking(False)
        share_port(sock, local)
    except OSError:
        sock.close()
        raise
    return sock


def _accept(listener: socket.socket, found: Found) -> None:
    with contextlib.suppress(OSError):
        sock, address = listener.accept()
        sock.setblocking(False)
        found(sock, address_of(address))


async def _dial(local: tuple[str, int], address: str, found: Found, delay: float) -> None:
    """Connect to one address after some seconds. Some routers refuse what others drop, so it is tried again."""
    pause = _FIRST_PAUSE_S
    await asyncio.sleep(delay)
    while True:
        sock = _bound(local)
        try:
            await asyncio.get_running_loop().sock_connect(sock, split_address(address))
        except OSError:
            sock.close()
        except BaseException:
            sock.close()
            raise
        else:
            found(sock, address)
            return
        await asyncio.sleep(pause)
        pause *= 2
