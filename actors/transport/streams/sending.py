"""Cuts payloads into pieces, which the threads of the sending streams take from one queue.

A *stream* is a further connection beside a link's *bulk* connection, with a thread that encrypts and writes. The link
calls `PieceSender.put` with the *payload* (the tensors' bytes) of each large message. A stream that is no longer needed
is *given back*: it ends in an orderly way, so that no piece is lost. *Ordinary* messages are all but the background
ones, such as state transfers.
"""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from actors.transport.streams.stream import END, PIECE_BYTES, PIECE_HEAD, Stream, Wakeup

_TCP_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else 0)
"""The Python of conda lacks this name, although the kernel has the option."""


@dataclass(frozen=True)
class _Piece:
    head: bytes
    parts: list[memoryview]
    nbytes: int
    is_background: bool


def cut(buffers: Sequence[memoryview]) -> Iterator[list[memoryview]]:
    """Yield the parts of each piece of a payload, without a copy. A piece may span several tensors."""
    parts = []
    room = PIECE_BYTES
    for buffer in buffers:
        while len(buffer):
            part = buffer[:room]
            buffer = buffer[room:]
            parts.append(part)
            room -= len(part)
            if not room:
                yield parts
                parts = []
                room = PIECE_BYTES
    if parts:
        yield parts


class PieceSender:
    """The sending streams of one bulk connection. Its public methods are called in the event loop.

    The queue is in order, so each stream carries its pieces in order. A receiver can thus leave a stream unread until
    it has room for the next payload. The outbox bounds the queue, because it keeps a message until it is acknowledged.

    Args:
        drained: called when the last piece of the ordinary messages has left the queue.
        ended: called with a stream before it is closed, and with the error if it has broken.
    """

    def __init__(self, drained: Callable[[], None], ended: Callable[[Stream, Exception | None], None]) -> None:
        self.queued_bytes = 0
        self._drained = Wakeup(drained)
        self._ended = ended
        self._streams: set[Stream] = set()
        self._payloads = 0
        self._changed = threading.Condition()
        """Guards `queued_bytes` and the fields below."""
        self._active: list[Stream] = []
        """The streams that are not being given back."""
        self._pieces: deque[_Piece] = deque()
        self._ordinary_pieces = 0

    def __len__(self) -> int:
        return len(self._active)

    @property
    def open_streams(self) -> Collection[Stream]:
        """All streams, with those that are being given back."""
        return self._streams

    @property
    def has_ordinary(self) -> bool:
        """Whether pieces of ordinary messages wait for a stream."""
        return self._ordinary_pieces > 0

    def add(self, stream: Stream) -> None:
        """Send over one more stream."""
        if _TCP_NOTSENT_LOWAT:  # a stream then takes a piece only when its window has room soon
            with contextlib.suppress(OSError):
                stream.sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, PIECE_BYTES // 2)
        self._streams.add(stream)
        with self._changed:
            self._active.append(stream)
        # The receiver never writes first, so a readable socket means a broken stream. Giving it back raises the error.
        stream.call_when_readable(self._give_back)
        stream.start(self._send_pieces, self._on_ended)

    def keep(self, count: int) -> None:
        """Give back all but this many streams."""
        for stream in self._active[count:]:
            self._give_back(stream)

    def put(self, buffers: Sequence[memoryview], *, is_background: bool) -> None:
        """Queue the next payload. There must be a stream."""
        with self._changed:
            for index, parts in enumerate(cut(buffers)):
                piece = _Piece(PIECE_HEAD.pack(self._payloads, index), parts, sum(map(len, parts)), is_background)
                self._pieces.append(piece)
                self.queued_bytes += piece.nbytes
                if not is_background:
                    self._ordinary_pieces += 1
                self._changed.notify()
        self._payloads += 1

    def close(self) -> None:
        """Drop the queue, and end all streams at once."""
        with self._changed:
            self._pieces.clear()
            self.queued_bytes = 0
            self._ordinary_pieces = 0
        for stream in self._streams:
            stream.interrupt()
        self.keep(0)

    def _give_back(self, stream: Stream) -> None:
        with self._changed:
            if stream in self._active:
                self._active.remove(stream)
                self._changed.notify_all()

    def _on_ended(self, stream: Stream, failure: Exception | None) -> None:
        self._give_back(stream)
        self._streams.remove(stream)
        self._ended(stream, failure)

    # In the thread of a stream

    def _send_pieces(self, stream: Stream) -> None:
        while self._send_piece(stream):
            pass
        stream.records.send(END)
        stream.records.receive(len(END))  # the answer shows that all has arrived

    def _send_piece(self, stream: Stream) -> bool:
        """Wait for a piece and send it; return False if the stream is to end instead."""
        with self._changed:
            while stream in self._active and not self._pieces:
                self._changed.wait()
            # When all streams are given back, they still empty the queue.
            if not self._pieces or (self._active and stream not in self._active):
                return False
            piece = self._pieces.popleft()
            self.queued_bytes -= piece.nbytes
            if not piece.is_background:
                self._ordinary_pieces -= 1
            is_drained = not (piece.is_background or self._ordinary_pieces)
        if is_drained:
            self._drained()
        # Unlike `bytes.join`, numpy copies without the GIL.
        body = piece.parts[0] if len(piece.parts) == 1 else np.concatenate(piece.parts).data
        stream.records.send(piece.head, body)
        return True
