"""Standard output as a text stream that never raises, and never waits for its reader while a run trains.

A closed pipe, a full disk or a paused pager must not fail or stall a run. `standard_streams.py` therefore replaces
`sys.stdout` and `sys.stderr` with an `OutputStream` each. A *handle* here is a file descriptor.
"""

from __future__ import annotations

import contextlib
import io
import os
import queue
import select
import threading
import time
from typing import TextIO

_SIMILAR = str.maketrans({
    "·": "-", "•": "-", "–": "-", "—": "-", "−": "-", "…": "...", "→": "->", "×": "x", "≠": "!=", "≤": "<=", "≥": ">=",
    "●": "*", "◐": "o", "◍": "?", "◑": "o", "◌": ".", "○": "o", "█": "#", "━": "-", "─": "-", "│": "|", "✕": "x",
    "✗": "x", "▲": "^", "◆": "*", "▁": "_", "▂": "_", "▃": ".", "▄": "-", "▅": "-", "▆": "=", "▇": "=",
    "“": '"', "”": '"', "‘": "'", "’": "'",
})  # fmt: skip
"""ASCII substitutes for the symbols in Tessera's output, for encodings that lack them."""
MAX_WAITING_WRITES = 2000
"""Writes that wait for a slow reader, each about a line or a redrawn display. Later ones are left out."""
MAX_END_WAIT_S = 5.0
"""How long the end of a run waits for a reader that takes nothing. With less, a slow reader misses the last lines; with
more, the process stays longer after its run."""


def encode(text: str, encoding: str) -> bytes:
    """Return the text as bytes. Characters that the encoding lacks are replaced by similar ones, or else by `?`."""
    try:
        return text.encode(encoding)
    except UnicodeEncodeError:
        lacking = {ord(character) for character in set(text) if not _has(encoding, character)}
        similar = {code: replacement for code, replacement in _SIMILAR.items() if code in lacking}
        return text.translate(similar).encode(encoding, "replace")


def _has(encoding: str, character: str) -> bool:
    try:
        character.encode(encoding)
    except UnicodeEncodeError:
        return False
    return True


class OutputStream(io.TextIOBase):
    """Writes to the same place as another stream, and leaves out what cannot be written.

    That happens when `head` has closed the pipe, the disk is full, or the terminal is gone. `problem` says why text is
    missing, unless the reader wanted no more.

    Args:
        stream: for example `sys.stdout`, which is None in a process that was started without it.
        own_handle: duplicate the handle of `stream`, so that redirecting that handle later does not affect this one.
    """

    def __init__(self, stream: TextIO | None, *, own_handle: bool = False) -> None:
        super().__init__()
        self.problem = ""
        self.is_abandoned = False
        """The reader has closed its end and wants no more."""
        self._stream = stream
        self._encoding = getattr(stream, "encoding", None) or "utf-8"
        handle = _handle(stream)
        self._owned = os.dup(handle) if own_handle and handle is not None else None
        self._handle = handle if self._owned is None else self._owned
        """The handle of the stream; None for a stream in memory."""
        self._waiting: queue.Queue[bytes | None] | None = None
        """The queue of the background thread, while there is one. An item of None ends the thread."""
        self._thread: threading.Thread | None = None

    @property
    def encoding(self) -> str:  # type: ignore[override]  # typeshed declares an attribute
        """The encoding of the text that is written."""
        return self._encoding

    def isatty(self) -> bool:
        """Return whether this is a terminal."""
        return self._handle is not None and os.isatty(self._handle)

    def fileno(self) -> int:
        """Return the handle. Raises OSError if there is none."""
        if self._handle is None:
            raise io.UnsupportedOperation("fileno")
        return self._handle

    def writable(self) -> bool:
        """Return True."""
        return True

    def write(self, text: str) -> int:
        """Write the text, or queue it after `write_in_background`. If the queue is full, drop it."""
        data = encode(text, self._encoding)
        if self._waiting is None:
            self._write(data)
        else:
            try:
                self._waiting.put_nowait(data)
            except queue.Full:
                self.problem = "nobody reads it"
        return len(text)

    def _write(self, data: bytes) -> None:
        try:
            if self._handle is not None:
                _write_all(self._handle, data)
            elif self._stream is not None:
                self._stream.write(data.decode(self._encoding))
        except BrokenPipeError:
            self.is_abandoned = True
        except (OSError, ValueError) as error:  # ValueError: the other stream is closed
            self.problem = getattr(error, "strerror", None) or str(error)

    def write_in_background(self) -> None:
        """From now on, let a thread write, so that a reader that takes nothing does not stop the caller."""
        if self._thread is None:
            waiting = self._waiting = queue.Queue(MAX_WAITING_WRITES)

            def work() -> None:
                while (data := waiting.get()) is not None:
                    self._write(data)

            self._thread = threading.Thread(target=work, name="output", daemon=True)
            self._thread.start()

    def finish(self) -> None:
        """Wait until the thread has written everything, at most MAX_END_WAIT_S, and continue without it."""
        if self._thread is None or self._waiting is None:
            return
        deadline = time.monotonic() + MAX_END_WAIT_S
        with contextlib.suppress(queue.Full):
            self._waiting.put(None, timeout=MAX_END_WAIT_S)
        self._thread.join(max(0.0, deadline - time.monotonic()))
        if self._thread.is_alive():
            self.problem = "nobody reads it"
        else:
            self._thread = self._waiting = None

    def close(self) -> None:
        """Write the queued text, and release this stream's handle. The other stream stays open."""
        self.finish()
        if self._owned is not None and self._thread is None:
            os.close(self._owned)
            self._owned = self._handle = self._stream = None
        super().close()


def _handle(stream: TextIO | None) -> int | None:
    """Flush a stream, so that its earlier text comes first, and return its handle; None if it has none."""
    if stream is not None:
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
        with contextlib.suppress(OSError, ValueError):
            return stream.fileno()
    return None


def _write_all(handle: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(handle, data) :]
        except BlockingIOError:  # another program has made this terminal non-blocking
            select.select([], [handle], [])
