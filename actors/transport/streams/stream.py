"""One stream: its connection, its thread, and the pieces that it carries.

A *stream* is a further connection beside a link's *bulk* connection. It carries the *payloads* (tensor bytes) of large
messages in one direction, cut into *pieces*. `PieceSender` and `PieceReceiver` supply the work for its thread; this
module starts the thread and reports its end to the event loop.

    piece    number of the payload u64 | index of the piece u32 | bytes        big endian, in two records

Both ends count the payloads whose headers have passed the bulk connection. Each piece has `PIECE_BYTES`, except the
last one of its payload. A sender that gives a stream back writes `END`, and the receiver answers with the same.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import threading
from collections.abc import Callable

from actors.transport.streams.records import MAX_RECORD_BYTES, RecordSocket

THREAD_NAME = "tessera-stream"
PIECE_HEAD = struct.Struct(">QI")
END = b"\xff" * PIECE_HEAD.size
PIECE_BYTES = MAX_RECORD_BYTES
"""With less, threads take the GIL more often. With more, a piece would not fit TCP's window, and wait a round trip."""


def end_at_once(sock: socket.socket) -> None:
    """End a connection that another thread may be using. That thread gets an error, and the socket stays open."""
    with contextlib.suppress(OSError):
        # Closing then drops what is not sent yet. Nobody waits for it, and the next connection needs the line.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        sock.shutdown(socket.SHUT_RDWR)


class Stream:
    """An authenticated connection that a thread reads or writes. All methods are called in the event loop."""

    def __init__(self, records: RecordSocket) -> None:
        self.records = records
        self.sock = records.sock
        self._loop = asyncio.get_running_loop()
        self.closed: asyncio.Future[None] = self._loop.create_future()
        """Done when the thread has ended and the socket is closed."""

    def start(self, work: Callable[[Stream], None], ended: Callable[[Stream, Exception | None], None]) -> None:
        """Call `work` in a new thread, and then `ended` in the event loop, with the error if there was one."""
        self.sock.setblocking(True)
        try:
            threading.Thread(target=self._run, args=(work, ended), name=THREAD_NAME, daemon=True).start()
        except RuntimeError as error:  # a scheduler may limit the number of threads
            self._loop.call_soon(self._finish, ended, error)

    def call_when_readable(self, call: Callable[[Stream], None]) -> None:
        """Call once when the peer has sent something, or the connection has broken."""

        def on_readable() -> None:
            self._loop.remove_reader(self.sock.fileno())
            call(self)

        self._loop.add_reader(self.sock.fileno(), on_readable)
        self.sock.setblocking(True)  # uvloop makes each socket that it watches non-blocking

    def interrupt(self) -> None:
        """End the connection, so that a thread that waits for it gets an error."""
        end_at_once(self.sock)

    def _run(self, work: Callable[[Stream], None], ended: Callable[[Stream, Exception | None], None]) -> None:
        failure = None
        try:
            work(self)
        except Exception as error:  # whatever it is, a piece may be lost, so the owner has to know
            failure = error.with_traceback(None)  # the frames refer to tensors
        try:
            self._loop.call_soon_threadsafe(self._finish, ended, failure)
        except RuntimeError:  # the loop is closed
            self.sock.close()

    def _finish(self, ended: Callable[[Stream, Exception | None], None], failure: Exception | None) -> None:
        self._loop.remove_reader(self.sock.fileno())
        try:
            ended(self, failure)
        finally:
            self.sock.close()
            self.closed.set_result(None)


class Wakeup:
    """Lets threads call a function in the event loop. Calls that come before it has run are merged."""

    def __init__(self, call: Callable[[], None]) -> None:
        self._call = call
        self._loop = asyncio.get_running_loop()
        self._is_due = False

    def __call__(self) -> None:
        """Have the function called soon. Raises RuntimeError if the loop is closed."""
        if not self._is_due:
            self._is_due = True
            self._loop.call_soon_threadsafe(self._run)

    def _run(self) -> None:
        self._is_due = False
        self._call()
