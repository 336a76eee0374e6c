"""Decodes msgpack from a peer without reserving memory for what the bytes only claim to have."""

from __future__ import annotations

from typing import Any

import msgpack

SMALL_BYTES = 1024
"""Whatever fewer bytes claim takes only a few megabytes."""


def unpack_untrusted(data: bytes | bytearray | memoryview, **options: Any) -> Any:
    """Do what `msgpack.unpackb` does. Raises ValueError and what that raises.

    msgpack bounds the length of each array by the size of the data, but not the sum of nested ones. So a first pass,
    which builds nothing, shows that all items are there.
    """
    if len(data) > SMALL_BYTES:
        unpacker = msgpack.Unpacker(max_buffer_size=len(data))
        unpacker.feed(data)
        try:
            unpacker.skip()
        except msgpack.OutOfData:
            raise ValueError("Unpack failed: incomplete input") from None
    return msgpack.unpackb(data, **options)
