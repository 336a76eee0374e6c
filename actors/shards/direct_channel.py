"""A socket from a MeshActor to one of its shards, for the calls that run in order.

A Ray call takes milliseconds of processor time in three processes, for each microbatch and each token. Both ends are
processes of one participant, and the socket has a name only in a private folder until they are connected, so it carries
pickles as Ray does.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
import shutil
import socket
import struct
import tempfile
import threading
import traceback
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, cast

from actors.interface.errors import innermost_cause, is_explained, reason
from actors.shards.group import ShardFailedError

LENGTH = struct.Struct("<Q")
SMALL = 32 << 10
"""Bytes of a message that a socket's buffer takes at once."""
SEND_BUFFER = 2 << 20
"""With the usual buffer, both processes wake each other five times for each megabyte."""


class ChannelClosedError(Exception):
    """The process at the other end has ended."""


def _pieces(value: object) -> tuple[bytes, ...]:
    data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    header = LENGTH.pack(len(data))
    return (header + data,) if len(data) <= SMALL else (header, data)


def _enlarge_buffer(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):  # Linux takes the most that it allows, and other systems refuse
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)


def listen(target: object, *, overlaps: bool) -> str:
    """Call the methods of an object for one connection, in a thread; return the socket's path. Empty: it has no room.

    overlaps: further threads read the next call and write the last result meanwhile. Each delays a call a little.
    """
    folder = ""
    server = socket.socket(socket.AF_UNIX)
    try:
        folder = tempfile.mkdtemp(prefix="tessera-")
        server.bind(path := os.path.join(folder, "shard"))
    except OSError:  # the disk is full, or the path too long
        server.close()
        shutil.rmtree(folder, ignore_errors=True)
        return ""
    server.listen(1)

    def serve() -> None:
        with server:
            connection, _ = server.accept()
        _enlarge_buffer(connection)
        shutil.rmtree(folder, ignore_errors=True)
        with connection, ThreadPoolExecutor(1, "results") as writer, contextlib.suppress(OSError):
            for call in _read_ahead(connection) if overlaps else iter(partial(_read, connection), b""):
                for piece in _answer(target, call):
                    if overlaps:
                        writer.submit(connection.sendall, piece)
                    else:
                        connection.sendall(piece)

    threading.Thread(target=serve, name="calls", daemon=True).start()
    return path


def _read(connection: socket.socket) -> bytes:
    """Return the next message; nothing at the end."""
    header = _exactly(connection, LENGTH.size)
    return header and _exactly(connection, LENGTH.unpack(header)[0])


def _exactly(connection: socket.socket, count: int) -> bytes:
    data = connection.recv(count, socket.MSG_WAITALL)
    while 0 < len(data) < count:  # a signal has come between
        more = connection.recv(count - len(data), socket.MSG_WAITALL)
        data = more and data + more
    return data


def _read_ahead(connection: socket.socket) -> Iterator[bytes]:
    with ThreadPoolExecutor(1, "arguments") as reader:
        coming = reader.submit(_read, connection)
        while call := coming.result():
            coming = reader.submit(_read, connection)
            yield call


def _answer(target: object, call: bytes) -> tuple[bytes, ...]:
    """Return the result and the error of a call. Only our own errors keep their class: others may need torch."""
    try:
        method, arguments = pickle.loads(call)
        return _pieces((getattr(target, method)(*arguments), None, ""))
    except BaseException as error:  # a library may raise a panic, or exit
        text = traceback.format_exc()
        said = ShardFailedError(reason(error))
        with contextlib.suppress(Exception):  # not every error can be made again from its arguments
            said = pickle.loads(pickle.dumps(innermost_cause(error))) if is_explained(error) else said
        return _pieces((None, said, text))


class DirectChannel(asyncio.BufferedProtocol):
    """The MeshActor's end. Calls are answered in their order."""

    _transport: asyncio.Transport

    def __init__(self) -> None:
        self._waiting: deque[asyncio.Future[Any]] = deque()
        # It begins with a header. A small answer comes with that in one read, and so in one turn of the loop.
        self._buffer = bytearray(SMALL)
        self._filled = 0

    @classmethod
    async def open(cls, path: str) -> DirectChannel:
        """Connect to what `listen` has returned. Raises OSError."""
        return (await asyncio.get_running_loop().create_unix_connection(cls, path))[1]

    def call(self, method: str, *arguments: object) -> asyncio.Future[Any]:
        """Start a call. Its future raises an error of ours, ShardFailedError for any other, or ChannelClosedError."""
        answer = asyncio.get_running_loop().create_future()
        answer.add_done_callback(lambda done: done.cancelled() or done.exception())  # its caller may be gone by then
        if self._transport.is_closing():
            answer.set_exception(ChannelClosedError())
            return answer
        for piece in _pieces((method, arguments)):
            self._transport.write(memoryview(piece))
        self._waiting.append(answer)
        return answer

    def close(self) -> None:
        """Close the socket."""
        self._transport.abort()

    # Called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """It is connected."""
        self._transport = cast(asyncio.Transport, transport)
        _enlarge_buffer(transport.get_extra_info("socket"))

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the place of the next bytes."""
        return memoryview(self._buffer)[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        """Bytes were read."""
        self._filled += nbytes
        while self._filled >= LENGTH.size:
            data = memoryview(self._buffer)[: self._filled]
            end = LENGTH.size + LENGTH.unpack_from(self._buffer)[0]
            if len(data) < end:
                if len(self._buffer) < end:
                    self._begin_buffer(data, end)
                return
            self._begin_buffer(data[end:], SMALL)
            self._resolve(data[LENGTH.size : end])

    def _begin_buffer(self, data: memoryview, size: int) -> None:
        self._buffer = bytearray(size)
        self._filled = len(data)
        self._buffer[: len(data)] = data

    def _resolve(self, data: memoryview) -> None:
        result, error, remote_traceback = pickle.loads(data)
        if (answer := self._waiting.popleft()).cancelled():
            return
        if error is None:
            answer.set_result(result)
        else:
            error.add_note(remote_traceback)
            answer.set_exception(error)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all calls."""
        while self._waiting:
            if not (answer := self._waiting.popleft()).cancelled():
                answer.set_exception(ChannelClosedError())
