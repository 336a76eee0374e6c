"""A socket from a MeshActor to its only shard, for batches of generation.

Each token passes every stage, and a Ray call takes milliseconds of processor time. Both ends are processes of one
participant, and the socket has a name only in a private folder until they are connected, so it carries pickles as Ray
does.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import shutil
import socket
import struct
import tempfile
import threading
from collections.abc import Callable

from actors.interface.errors import reason
from actors.shards.group import Array, ShardFailedError
from sharding.generation.batch import Batch

LENGTH = struct.Struct("<Q")


def _frame(value: object) -> bytes:
    data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    return LENGTH.pack(len(data)) + data


def listen(generate: Callable[[Batch], Array]) -> str:
    """Answer the batches of one connection in a thread; return the socket's path. Empty: this system has no room."""
    folder, server = tempfile.mkdtemp(prefix="tessera-"), socket.socket(socket.AF_UNIX)
    try:
        server.bind(path := os.path.join(folder, "shard"))
    except OSError:  # the path is too long
        server.close()
        shutil.rmtree(folder)
        return ""
    server.listen(1)

    def serve() -> None:
        with server:
            connection, _ = server.accept()
        shutil.rmtree(folder, ignore_errors=True)
        with connection, connection.makefile("rb") as reader:
            while header := reader.read(LENGTH.size):
                batch = pickle.loads(reader.read(LENGTH.unpack(header)[0]))
                try:
                    connection.sendall(_frame(generate(batch)))
                except Exception as error:  # as text: the other process could not import torch's errors
                    connection.sendall(_frame(reason(error)))

    threading.Thread(target=serve, name="generate", daemon=True).start()
    return path


class DirectChannel:
    """The MeshActor's end. It carries one batch at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    @classmethod
    async def open(cls, path: str) -> DirectChannel:
        """Connect to what `listen` has returned. Raises OSError."""
        return cls(*await asyncio.open_unix_connection(path))

    async def generate(self, batch: Batch) -> Array:
        """Return the result of a batch. Raises ShardFailedError; EOFError or OSError if the shard's process died."""
        self._writer.write(_frame(batch))
        header = await self._reader.readexactly(LENGTH.size)
        result: Array | str = pickle.loads(await self._reader.readexactly(LENGTH.unpack(header)[0]))
        if isinstance(result, str):
            raise ShardFailedError(result)
        return result

    def close(self) -> None:
        """Close the socket."""
        self._writer.close()
