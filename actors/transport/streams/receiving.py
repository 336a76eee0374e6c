"""Receives payloads over streams: threads decrypt each piece into its place, and a queue keeps messages in order.

A *stream* is a further connection beside a link's *bulk* connection. A large message's header arrives over the bulk
connection, and its *payload* (the tensors' bytes) in *pieces* over any of the streams. The connection calls
`PieceReceiver.expect` for each such header, and holds messages in `Arrivals` until all earlier ones are complete.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from actors.transport.streams.records import RecordSocket
from actors.transport.streams.stream import END, PIECE_BYTES, PIECE_HEAD, Stream, Wakeup
from actors.transport.wire.errors import WireError
from actors.transport.wire.values import Array, TensorSpec

REPORT_S = 0.05
"""While no payload is completed, the event loop hears this often that bytes arrive."""
MAX_ARRIVALS = 1024
"""Messages that may wait for a payload. With fewer, small messages do not keep all streams busy."""


class Payload:
    """The bytes of one message on their way.

    Args:
        nbytes: their number.
        target: the array for them; None if they are refused, and so dropped.
    """

    def __init__(self, nbytes: int, target: Array | None) -> None:
        self.nbytes = nbytes
        self.target = target
        self.pieces = -(-nbytes // PIECE_BYTES)  # rounded up
        self.begun: set[int] = set()
        self.missing = self.pieces

    @property
    def is_complete(self) -> bool:
        """Whether all its pieces have arrived. No thread writes into the target from then on."""
        return not self.missing


@dataclass(frozen=True)
class Arrival:
    """A message whose header has arrived."""

    message: object
    refusal: str
    """Why its tensors are refused; empty if they are not."""
    tensors: tuple[Array, ...] = ()
    """The tensors that followed the header on the bulk connection."""
    payload: Payload | None = None
    """The payload that arrives over the streams instead, if any."""
    specs: tuple[TensorSpec, ...] = ()
    """The tensors in that payload."""

    @property
    def nbytes(self) -> int:
        """The memory that its tensors take."""
        if self.payload is not None and not self.refusal:
            return self.payload.nbytes
        return sum(tensor.nbytes for tensor in self.tensors)


class Arrivals:
    """The messages of a bulk connection that wait for a payload. The connection is not read while the queue is full.

    Args:
        max_bytes: of the tensors that wait. This also bounds those that the peer's account does not count.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._waiting: deque[Arrival] = deque()
        self._nbytes = 0

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def is_full(self) -> bool:
        """Whether no further message should be read."""
        return len(self._waiting) >= MAX_ARRIVALS or self._nbytes >= self._max_bytes

    def add(self, arrival: Arrival) -> None:
        """Queue the next message."""
        self._waiting.append(arrival)
        self._nbytes += arrival.nbytes

    def take(self) -> Arrival | None:
        """Return the first message if it is complete, and otherwise None."""
        if not self._waiting:
            return None
        first = self._waiting[0]
        if first.payload is not None and not first.payload.is_complete:
            return None
        self._nbytes -= first.nbytes
        return self._waiting.popleft()

    def clear(self) -> None:
        """Drop all messages. The peer sends them again over the next connection."""
        self._waiting.clear()
        self._nbytes = 0


class PieceReceiver:
    """The receiving streams of one bulk connection. Its public methods are called in the event loop.

    A stream is not read beyond the head of a piece until the payload is expected. So the limits of the bulk connection
    hold for all streams, and each takes only the memory for one record.

    Args:
        arrived: called with the number of new bytes, at the latest when a payload is complete.
        failed: called when a stream has broken, or has carried something impossible.
    """

    def __init__(self, arrived: Callable[[int], None], failed: Callable[[Exception], None]) -> None:
        self._arrived = arrived
        self._failed = failed
        self._report_soon = Wakeup(self._report)
        self._streams: set[Stream] = set()
        self._lock = threading.Lock()
        """Guards the payloads and the fields below."""
        self._payloads = 0
        """The number of payloads whose headers have arrived, which is also the next payload's number."""
        self._incomplete: dict[int, Payload] = {}
        self._awaited: dict[int, threading.Event] = {}
        """The numbers of payloads for whose headers threads wait."""
        self._new_bytes = 0
        self._reported_at = 0.0
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._streams)

    def add(self, stream: Stream) -> None:
        """Receive over one more stream."""
        self._streams.add(stream)
        stream.start(self._receive_pieces, self._on_ended)

    def expect(self, nbytes: int, target: Array | None) -> Payload:
        """Register the next payload, whose header has arrived, and wake the threads that wait for it."""
        payload = Payload(nbytes, target)
        with self._lock:
            self._incomplete[self._payloads] = payload
            awaited = self._awaited.pop(self._payloads, None)
            self._payloads += 1
        if awaited is not None:
            awaited.set()
        return payload

    def close(self) -> None:
        """Drop the incomplete payloads, and end all streams at once."""
        with self._lock:
            self._is_closed = True
            self._incomplete.clear()
            for awaited in self._awaited.values():
                awaited.set()
        for stream in self._streams:
            stream.interrupt()

    def _report(self) -> None:
        with self._lock:
            nbytes = self._new_bytes
            self._new_bytes = 0
            self._reported_at = time.monotonic()
        if not self._is_closed:
            self._arrived(nbytes)

    def _on_ended(self, stream: Stream, failure: Exception | None) -> None:
        self._streams.remove(stream)
        if failure is not None:
            self._failed(failure)

    # In the thread of a stream

    def _receive_pieces(self, stream: Stream) -> None:
        while (head := stream.records.receive(PIECE_HEAD.size)) != END:
            self._receive_piece(stream.records, *PIECE_HEAD.unpack(head))
        stream.records.send(END)

    def _receive_piece(self, records: RecordSocket, number: int, index: int) -> None:
        payload = self._begin(number, index)
        start = index * PIECE_BYTES
        size = min(PIECE_BYTES, payload.nbytes - start)
        if payload.target is None:
            records.receive(size)
        else:
            records.receive_into(payload.target.data[start : start + size])
        with self._lock:
            payload.missing -= 1
            self._new_bytes += size
            if payload.is_complete:
                self._incomplete.pop(number, None)
            is_news = payload.is_complete or time.monotonic() > self._reported_at + REPORT_S
        if is_news:
            self._report_soon()

    def _begin(self, number: int, index: int) -> Payload:
        """Wait until a payload is expected, and claim one of its pieces. Raises WireError."""
        if number >= self._payloads:  # that count only grows
            self._wait_for_header(number)
        with self._lock:
            payload = self._incomplete.get(number)
            # Counting a piece twice would deliver memory that was never written.
            if payload is None or index >= payload.pieces or index in payload.begun:
                raise WireError("bad-piece", f"piece {index} of payload {number} is not missing")
            payload.begun.add(index)
        return payload

    def _wait_for_header(self, number: int) -> None:
        with self._lock:
            if number < self._payloads or self._is_closed:
                return
            awaited = self._awaited.setdefault(number, threading.Event())
        awaited.wait()  # at most until the bulk connection closes
