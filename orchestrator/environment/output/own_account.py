"""Tells a server on loopback whether a connection comes from the user who runs it.

Every account of a machine can connect to loopback. So servers such as a run's live page look up who owns the client's
socket: in the kernel's table on Linux, and elsewhere by searching this user's processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import struct
import sys
import weakref
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Any

import psutil

Endpoint = tuple[IPv4Address | IPv6Address, int]
_KNOWN: weakref.WeakKeyDictionary[asyncio.BaseTransport, bool] = weakref.WeakKeyDictionary()


def is_own_account(client: Sequence[Any], server: Sequence[Any]) -> bool:
    """Whether the client's end of a TCP connection is a socket of this user. Both begin with host and port.

    On Linux, root counts too: it can read everything anyway, and forwards the ports of containers.
    """
    ends = (_endpoint(*client[:2]), _endpoint(*server[:2]))
    return _owner_on_linux(ends) in (os.geteuid(), 0) if sys.platform == "linux" else _is_in_own_process(ends)


def is_own_transport(transport: asyncio.BaseTransport | None) -> bool:
    """Whether a connection that a server has accepted comes from a socket of this user. The answer is cached."""
    if transport is None:
        return False
    if transport not in _KNOWN:
        client, server = map(transport.get_extra_info, ("peername", "sockname"))
        _KNOWN[transport] = bool(client) and is_own_account(client, server)
    return _KNOWN[transport]


def _endpoint(host: str | bytes, port: int) -> Endpoint:
    address = ip_address(host)
    return getattr(address, "ipv4_mapped", None) or address, port


def _owner_on_linux(ends: tuple[Endpoint, Endpoint]) -> int | None:
    """Return the user id that owns the socket with these two ends, or None.

    Unlike psutil, the kernel's table also has the sockets of processes that cannot be inspected, such as sshd.
    """
    ports = [f":{port:04X}" for _, port in ends]
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(FileNotFoundError), Path("/proc/net", table).open() as lines:  # IPv6 may be off
            for row in (line.split() for line in lines if all(port in line for port in ports)):
                uid, inode = int(row[7]), int(row[9])
                # Columns 1 and 2 are the local and the remote end. Skip closed sockets (inode 0), listed as root's.
                if inode and tuple(map(_listed_endpoint, row[1:3])) == ends:
                    return uid
    return None


def _listed_endpoint(text: str) -> Endpoint:
    """Parse a `host:port` of /proc/net/tcp: hexadecimal, the host as 32-bit words in the machine's byte order."""
    host, port = text.split(":")
    words = [int(host[start : start + 8], 16) for start in range(0, len(host), 8)]
    return _endpoint(struct.pack(f"={len(words)}I", *words), int(port, 16))


def _is_in_own_process(ends: tuple[Endpoint, Endpoint]) -> bool:
    """Whether a process of this user has the socket with these two ends."""
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            connections = process.net_connections("tcp") if process.uids().effective == os.geteuid() else ()
            if any(tcp.raddr and (_endpoint(*tcp.laddr), _endpoint(*tcp.raddr)) == ends for tcp in connections):
                return True
    return False
