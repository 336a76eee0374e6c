"""Reads a stream's TLS connection into a buffer, record by record."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Any


class RecordReader:
    """Reads a blocking connection. Only one thread may use a reader and its connection."""

    def __init__(self, sock: ssl.SSLSocket) -> None:
        self._sock = sock

    def fill(self, buffer: memoryview) -> None:
        """Read until the buffer is full. Raises OSError, also if the connection ends before."""
        # This loop holds the interpreter's lock, and turns once for each 16 KB.
        read: Callable[..., Any] = self._sock.read
        left = len(buffer)
        while left:
            count = read(left, buffer[-left:])
            if count <= 0:
                raise ConnectionResetError("the stream has ended, or its bytes were changed on their way")
            left -= count

    def close(self) -> None:
        """Do nothing: a reader allocates nothing of its own."""


def reader_for(sock: ssl.SSLSocket) -> RecordReader:
    """Return the reader for a blocking connection whose handshake is done."""
    return RecordReader(sock)
