"""Incremental parser for frames, without sockets. Any bytes are safe to feed.

A *frame* is one message on the wire: a fixed prefix, a header, and the *payload* with its tensors' bytes (`frame.py`).
A connection asks `feed_buffer` where to read to, calls `fed`, and gets each message through its `FrameSink`. The
payload of a *striped* frame does not follow its header, but arrives over the link's parallel streams.

Prefix and header are read into one buffer. After all checks the array for the payload is allocated, and the payload is
read directly into it. A refused payload is read into the buffer and dropped.

    _buffer   | parsed | not parsed yet | free |
                       ^ _start         ^ _end

The parser is in one of three states: it awaits a prefix (`_prefix` is None), a header, or `_left` bytes of payload.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from actors.transport.wire.errors import WireError
from actors.transport.wire.frame import (
    MAX_PAYLOAD,
    PREFIX,
    Prefix,
    check_payload,
    new_payload,
    read_header,
    read_prefix,
    split_payload,
)
from actors.transport.wire.schema import MAX_HEADER, Lane, MessageRegistry
from actors.transport.wire.values import Array, TensorSpec

BUFFER_BYTES = 64 << 10
"""Size of the buffer, except while it holds a longer header."""


class FrameSink(Protocol):
    """Receives the parsed frames. Each call may stop the parser or change its limits."""

    def admit(self, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Return why these tensors are refused, or None. Called once per frame, before memory is allocated for it."""

    def on_frame(self, message: object, tensors: tuple[Array, ...]) -> None:
        """A complete frame arrived."""

    def on_skipped(self, message: object, reason: str) -> None:
        """A frame arrived whose tensors were refused and dropped."""


@dataclass(frozen=True)
class StripedFrame:
    """A frame whose payload arrives over the streams."""

    message: object
    specs: tuple[TensorSpec, ...]
    nbytes: int
    """Bytes of the payload."""
    refusal: str
    """Why its tensors are refused; empty if they are admitted."""


class FrameParser:
    """Splits a byte stream into frames. `feed_buffer` and `fed` fit asyncio.BufferedProtocol."""

    def __init__(self, registry: MessageRegistry, sink: FrameSink, max_payload: int = MAX_PAYLOAD) -> None:
        self.max_payload = max_payload
        """Maximum payload bytes over the bulk lane; may be changed between frames."""
        self.max_header = MAX_HEADER
        """Maximum header bytes; may be changed between frames."""
        self.lane: Lane | None = None
        """If set, frames of the other lane are refused."""
        self.allocate: Callable[[int], Array] = new_payload
        """Returns an array of this many bytes for tensors that were admitted; may be replaced between frames."""
        self.on_striped: Callable[[StripedFrame], bool] | None = None
        """Takes striped frames, which are malformed without it. It returns False to hold back the frames behind."""
        self.is_held = False
        """Whether frames may wait in the buffer. The next call of `fed`, also with 0 bytes, continues with them."""
        self.header_bytes = 0
        """Bytes of the header of the frame that the sink gets."""
        self._registry = registry
        self._sink = sink
        self._buffer = memoryview(bytearray(BUFFER_BYTES))
        self._start = self._end = 0
        self._prefix: Prefix | None = None
        self._message: object = None
        self._specs: tuple[TensorSpec, ...] = ()
        self._payload: Array | None = None
        self._target = self._buffer[:0]
        """The part of the payload's array that is still to be filled."""
        self._left = 0
        """The payload bytes that have yet to arrive."""
        self._skip = ""
        """Why the current payload is refused and dropped; empty if it is admitted."""
        self._stopped = False

    @property
    def in_payload(self) -> bool:
        """Whether a part of a frame's tensors is missing."""
        return self._left > 0

    def stop(self) -> None:
        """Drop all further bytes."""
        self._stopped = True

    def feed_buffer(self, limit: int) -> memoryview:
        """Return the buffer for the next bytes: at least 1 and at most `limit` bytes."""
        if self._stopped or (self._left and self._skip):
            return self._buffer[: min(limit, self._left or BUFFER_BYTES)]
        if self._left:
            return self._target[: min(limit, self._left)]
        self._compact()
        return self._buffer[self._end : self._end + limit]

    def fed(self, count: int) -> None:
        """Parse `count` bytes that were read into the last buffer. Raises WireError if they are not a valid frame."""
        if self._stopped:
            return
        if self._left:
            self._left -= count
            if not self._skip:
                self._target = self._target[count:]
            if not self._left:
                self._finish()
        else:
            self._end += count
            self._parse()

    def feed(self, data: bytes | memoryview) -> None:
        """Parse bytes; for tests and the memory transport."""
        view = memoryview(data)
        while len(view) and not self._stopped:
            buffer = self.feed_buffer(BUFFER_BYTES)
            count = min(len(buffer), len(view))
            buffer[:count] = view[:count]
            self.fed(count)
            view = view[count:]

    def _compact(self) -> None:
        """Move the unparsed bytes to the front of the buffer, and grow it for a long header."""
        need = PREFIX.size + (self._prefix.header if self._prefix else 0)
        if self._start == self._end:
            self._start = self._end = 0
        if self._start + need > len(self._buffer) or self._end == len(self._buffer):
            rest = bytes(self._buffer[self._start : self._end])
            if need > len(self._buffer):
                self._buffer = memoryview(bytearray(need))
            self._buffer[: len(rest)] = rest
            self._start = 0
            self._end = len(rest)

    def _parse(self) -> None:
        self.is_held = False
        while not (self._stopped or self._left or self.is_held):
            if self._prefix is None:
                if self._end - self._start < PREFIX.size:
                    return
                self._prefix = self._checked_prefix(self._buffer[self._start : self._start + PREFIX.size])
                self._start += PREFIX.size
            if self._end - self._start < self._prefix.header:
                return
            self._begin_payload(self._prefix)

    def _checked_prefix(self, data: memoryview) -> Prefix:
        prefix = read_prefix(data, may_be_striped=self.on_striped is not None)
        if self.lane is not None and prefix.lane is not self.lane:
            raise WireError("wrong-lane", f"a frame of the other lane arrived over the {self.lane.name.lower()} lane")
        if prefix.header > self.max_header:
            raise WireError("oversized-header", f"a header of {prefix.header} bytes, at most {self.max_header}")
        check_payload(prefix.lane, prefix.payload, self.max_payload)
        return prefix

    def _begin_payload(self, prefix: Prefix) -> None:
        """Parse the header, ask the sink to admit the tensors, and take the payload bytes that are already here."""
        header = self._buffer[self._start : self._start + prefix.header]
        _, self._message, self._specs = read_header(self._registry, prefix, header)
        self.header_bytes = prefix.header
        self._start += prefix.header
        self._skip = self._sink.admit(self._message, self._specs) or ""
        if prefix.is_striped:
            self._finish_striped(prefix.payload)
            return
        present = min(prefix.payload, self._end - self._start)
        self._left = prefix.payload - present
        if not self._skip and prefix.payload:
            self._payload = self.allocate(prefix.payload)
            view = self._payload.data
            view[:present] = self._buffer[self._start : self._start + present]
            self._target = view[present:]
        self._start += present
        if not self._left:
            self._finish()

    def _finish_striped(self, nbytes: int) -> None:
        assert self.on_striped is not None
        frame = StripedFrame(self._message, self._specs, nbytes, self._skip)
        self._forget_frame()
        self.is_held = not self.on_striped(frame)

    def _finish(self) -> None:
        message = self._message
        payload = self._payload
        specs = self._specs
        skip = self._skip
        self._forget_frame()
        if skip:
            self._sink.on_skipped(message, skip)
        else:
            self._sink.on_frame(message, split_payload(payload, specs, self.allocate) if payload is not None else ())

    def _forget_frame(self) -> None:
        self._prefix = self._payload = self._message = None
        self._specs = ()
        self._skip = ""
        self._target = self._buffer[:0]
        if len(self._buffer) > BUFFER_BYTES and self._start == self._end:
            self._buffer = memoryview(bytearray(BUFFER_BYTES))
            self._start = 0
            self._end = 0
