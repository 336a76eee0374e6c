"""A stranger that opens many connections, as a process.

    python -m benchmarks.hostile.connects ADDRESS CONNECTS_PER_S SOURCES

Half of the connections stay silent, and half begin a TLS handshake and do not end it. They come from `SOURCES`
addresses of the loopback network, and stay open until the other side closes them or many others are open.
"""

from __future__ import annotations

import contextlib
import itertools
import resource
import socket
import ssl
import struct
import sys
import time
from collections import deque

from actors.transport.connections.address import split_address

MAX_OPEN = 800
ABORT = struct.pack("ii", 1, 0)
"""SO_LINGER: close with a reset, so that no port stays in use."""


def client_hello() -> bytes:
    """Return the first bytes of a TLS handshake."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    out = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), out).do_handshake()
    return out.read()


def main() -> None:
    """Connect until the process is killed."""
    address = split_address(sys.argv[1])
    rate = float(sys.argv[2])
    sources = int(sys.argv[3])
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(most, 4096), most))
    hello = client_hello()
    opened = deque[socket.socket]()
    began = time.monotonic()
    for number in itertools.count():
        time.sleep(max(0.0, began + number / rate - time.monotonic()))
        one = socket.socket()
        one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, ABORT)
        with contextlib.suppress(OSError):
            one.bind((f"127.1.0.{number % sources}", 0))
            one.settimeout(0.2)
            one.connect(address)
            if number // sources % 2:
                one.send(hello)
        opened.append(one)
        if len(opened) > MAX_OPEN:
            opened.popleft().close()


if __name__ == "__main__":
    main()
