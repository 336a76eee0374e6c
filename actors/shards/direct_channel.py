"""A socket from a MeshActor to one of its shards, for the calls that run in order.

A Ray call takes milliseconds of processor time in three processes, for each microbatch and each token. Both ends are
processes of one participant, and the socket has a name only in a private folder until they are connected, so it carries
pickles as Ray does. Large tensors do not: a second connection passes the descriptors of their memory (`handover`).

The shard calls `listen`, and the MeshActor opens a `DirectChannel`. A message is a length of 8 bytes and a pickle:

    call           (method, arguments)
    answer         (result, error, traceback), in the order of the calls
    late answer    (result, error, traceback, number), if the call's own answer was `_Later(number)`

Despite the name, this socket is not one of the *direct links* between participants (`direct/`).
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
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from actors.interface.errors import innermost_cause, is_explained, reason
from actors.shards.group import ShardFailedError
from actors.shards.handover import RankTensors

LENGTH = struct.Struct("<Q")
SMALL = 32 << 10
"""Bytes of a message that a socket's buffer takes at once."""
SEND_BUFFER = 2 << 20
"""With the usual buffer, both processes wake each other five times for each megabyte."""
_Call = Callable[[], object]


@dataclass(frozen=True)
class _Later:
    """A placeholder for the result of a call that returned a future. A later message with this number brings it."""

    number: int


class ChannelClosedError(Exception):
    """The process at the other end has ended."""


def _pieces(value: object) -> tuple[bytes, ...]:
    data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    header = LENGTH.pack(len(data))
    return (header + data,) if len(data) <= SMALL else (header, data)


def _enlarge_buffer(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):  # Linux takes the most that it allows, and other systems refuse
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)


def listen(target: object, *, overlaps: bool, on_end: Callable[[], None] = lambda: None) -> str:
    """Call the methods of an object for one connection, in a thread; return the socket's path, or "" on failure.

    A method may return a future. Its call is then answered when that is done, and later calls do not wait for it.

    overlaps: further threads read the next call and write the last result meanwhile. Each delays a call a little.
    on_end: called when the other end has closed the connection.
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
    server.listen(2)

    def serve() -> None:
        with server:
            connection, _ = server.accept()
            files, _ = server.accept()
        _enlarge_buffer(connection)
        shutil.rmtree(folder, ignore_errors=True)
        next_call = partial(_next_call, target, connection, files)
        with connection, files, ThreadPoolExecutor(1, "results") as writer, contextlib.suppress(OSError):
            send = partial(_send, connection, threading.Lock())
            calls = _read_ahead(next_call) if overlaps else iter(next_call, None)
            for number, call in enumerate(calls):
                _answer_now_or_later(call, number, partial(writer.submit, send) if overlaps else send)
        on_end()

    threading.Thread(target=serve, name="calls", daemon=True).start()
    return path


def _send(connection: socket.socket, lock: threading.Lock, pieces: Sequence[bytes]) -> None:
    with lock, contextlib.suppress(OSError):  # the next read shows that the other end has gone
        for piece in pieces:
            connection.sendall(piece)


def _answer_now_or_later(call: _Call, number: int, send: Callable[[Sequence[bytes]], object]) -> None:
    """Run a call and send its result. If that is a future, send a `_Later` now and the result when it is done."""
    futures: list[Future[object]] = []

    def begin() -> object:
        result = call()
        if not isinstance(result, Future):
            return result
        futures.append(result)
        return _Later(number)

    send(_answer(begin))
    for future in futures:
        future.add_done_callback(lambda done: send(_answer(done.result, number)))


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


def _next_call(target: object, connection: socket.socket, files: socket.socket) -> _Call | None:
    """Return the next call with its arguments loaded; None at the end. If loading fails, the call raises that error."""
    if not (data := _read(connection)):
        return None
    try:
        name, arguments = pickle.loads(data)
        method = getattr(target, name)
        if arguments and isinstance(arguments[-1], RankTensors):
            return _with_tensors(partial(method, *arguments[:-1]), arguments[-1], files)
        return partial(method, *arguments)
    except Exception as error:  # unpickling may raise anything
        return partial(_raise, error)


def _raise(error: Exception) -> None:
    raise error


def _with_tensors(run: Callable[..., Any], shared: RankTensors, files: socket.socket) -> _Call:
    """Read the inputs of a job now; return the call that runs it and writes its results."""
    _, descriptors, _, _ = socket.recv_fds(files, 1, shared.files)
    with contextlib.ExitStack() as stack:
        for descriptor in descriptors:
            stack.callback(os.close, descriptor)
        if len(descriptors) < shared.files:
            raise OSError("the shard's process cannot open any more files")
        tensors = shared.read(descriptors)
        opened = stack.pop_all()

    def call() -> object:
        with opened:
            return shared.write(run(tensors), descriptors)

    return call


def _read_ahead(next_call: Callable[[], _Call | None]) -> Iterator[_Call]:
    with ThreadPoolExecutor(1, "arguments") as reader:
        coming = reader.submit(next_call)
        while call := coming.result():
            coming = reader.submit(next_call)
            yield call


def _answer(call: _Call, *number: int) -> tuple[bytes, ...]:
    """Run a call, and return the message with its result or error.

    Only our own errors keep their class: unpickling others may need torch.
    """
    try:
        return _pieces((call(), None, "", *number))
    except BaseException as error:  # a library may raise a panic, or exit
        text = traceback.format_exc()
        sent_error = ShardFailedError(reason(error))
        with contextlib.suppress(Exception):  # not every error can be made again from its arguments
            sent_error = pickle.loads(pickle.dumps(innermost_cause(error))) if is_explained(error) else sent_error
        return _pieces((None, sent_error, text, *number))


class DirectChannel(asyncio.BufferedProtocol):
    """The MeshActor's end. Calls are answered in their order."""

    _transport: asyncio.Transport

    def __init__(self) -> None:
        self._waiting: deque[tuple[asyncio.Future[Any], object]] = deque()
        """The answer of each call, and what has to exist until it comes, even if the caller has given up."""
        self._later: dict[int, asyncio.Future[Any]] = {}
        self._files: socket.socket | None = None
        """The connection that passes descriptors, which asyncio's transports cannot."""
        # The buffer always begins with a message's length. A small answer fits behind it, so one read gets both.
        self._buffer = bytearray(SMALL)
        self._filled = 0

    @classmethod
    async def open(cls, path: str) -> DirectChannel:
        """Connect to what `listen` has returned. Raises OSError."""
        loop = asyncio.get_running_loop()
        _, channel = await loop.create_unix_connection(cls, path)
        try:
            channel._files = files = socket.socket(socket.AF_UNIX)
            files.setblocking(False)
            await loop.sock_connect(files, path)
        except BaseException:
            channel.close()
            raise
        return channel

    def call(
        self, method: str, *arguments: object, descriptors: Sequence[int] = (), kept: object = None
    ) -> asyncio.Future[Any]:
        """Start a call. Its future raises an error of ours, ShardFailedError for any other, or ChannelClosedError.

        descriptors: of the `RankTensors` that are its last argument.
        kept: an object to keep alive until the shard has answered, such as the owner of shared memory.
        """
        answer = asyncio.get_running_loop().create_future()
        answer.add_done_callback(lambda done: done.cancelled() or done.exception())  # its caller may be gone by then
        if self._transport.is_closing():
            answer.set_exception(ChannelClosedError())
            return answer
        pieces = _pieces((method, arguments))
        if descriptors and (error := self._pass_on(descriptors)) is not None:
            answer.set_exception(error)
            return answer
        for piece in pieces:
            self._transport.write(memoryview(piece))
        self._waiting.append((answer, kept))
        return answer

    def _pass_on(self, descriptors: Sequence[int]) -> Exception | None:
        """Send file descriptors to the shard, and return the error if that fails.

        The socket does not fill up: it has room for those of far more jobs than the shards get at a time.
        """
        assert self._files is not None
        try:
            socket.send_fds(self._files, [b"f"], descriptors)
        except ConnectionError:
            return ChannelClosedError()
        except OSError as error:
            return ShardFailedError(f"shared memory cannot be passed to a shard: {error}")
        return None

    def close(self) -> None:
        """Close the socket."""
        self._transport.abort()
        self._close_files()

    def _close_files(self) -> None:
        if self._files is not None:
            self._files.close()

    # Called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport of the new connection, and enlarge its socket's buffer."""
        self._transport = cast(asyncio.Transport, transport)
        _enlarge_buffer(transport.get_extra_info("socket"))

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the part of the buffer into which asyncio reads next."""
        return memoryview(self._buffer)[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        """Resolve each answer that the newly read bytes complete."""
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
        result, error, remote_traceback, *number = pickle.loads(data)
        answer = self._later.pop(*number) if number else self._waiting.popleft()[0]
        if isinstance(result, _Later):
            self._later[result.number] = answer
        elif answer.cancelled():
            return
        elif error is None:
            answer.set_result(result)
        else:
            error.add_note(remote_traceback)
            answer.set_exception(error)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all calls."""
        self._close_files()
        unanswered = [*(answer for answer, _ in self._waiting), *self._later.values()]
        self._waiting.clear()
        self._later.clear()
        for answer in unanswered:
            if not answer.cancelled():
                answer.set_exception(ChannelClosedError())
