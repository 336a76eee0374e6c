"""Lets `tessera doctor --reach` measure the bandwidth to this participant.

A *line test* opens connections like the parallel streams of a link (`streams/`), and moves bytes over them in one
direction at a time. `StreamOpener` passes each such connection to `LineTests.admit`, and then to `serve`.

Only a machine with a certificate of this run may ask. It needs no link, so it can measure before it joins. The bytes
are filler: they are dropped, or are zeros. There is one test at a time, and its time and its bytes are bounded.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial

from actors.transport.connections.messages import LineHello, Refusal
from actors.transport.streams.limits import MAX_STREAMS
from actors.transport.streams.records import MAX_RECORD_BYTES, RecordSocket
from actors.transport.streams.stream import Stream

TEST_S = 45.0
TEST_BYTES = 4 * 10**9
"""The most bytes of one test, in both directions together."""
TESTS_PER_HOUR = 4
HOUR_S = 3600.0
FIRST_RECORD_BYTES = 16 << 10


def move_filler(records: RecordSocket, *, sends: bool) -> Iterator[int]:
    """Send or drop records without an end, and yield the length of each. Raises OSError when the connection ends.

    Both ends compute the same lengths. These grow with the total, so that a slow line is counted finely enough.
    """
    block = memoryview(bytearray(MAX_RECORD_BYTES))
    moved = 0
    while True:
        record = block[: max(FIRST_RECORD_BYTES, moved // 100)]
        if sends:
            records.send(record)
        else:
            records.receive_into(record)
        moved += len(record)
        yield len(record)


class LineTests:
    """The tests that others run against one participant.

    Args:
        run_id: of the participant.
        is_allowed: returns False if the machine's owner limits its traffic.
    """

    def __init__(self, run_id: str, is_allowed: Callable[[], bool]) -> None:
        self._run_id = run_id
        self._is_allowed = is_allowed
        self._loop = asyncio.get_running_loop()
        self._began_at = deque([-math.inf] * TESTS_PER_HOUR, maxlen=TESTS_PER_HOUR)
        """When the latest tests began, oldest first."""
        self._test = ("", "")
        """The peer and the token of the latest test."""
        self._streams: dict[Stream, asyncio.TimerHandle] = {}
        self._lock = threading.Lock()
        self._bytes_left = 0

    def admit(self, peer_id: str, hello: LineHello) -> Refusal | None:
        """Return why a connection is refused, or None. The first one of a test begins it."""
        now = self._loop.time()
        if hello.run_id != self._run_id:
            return Refusal("wrong-run", "it belongs to another run")
        if not self._is_allowed():
            return Refusal("limited", "its owner limits its traffic")
        if (peer_id, hello.token) != self._test:
            if self._streams:
                return Refusal("busy", "another machine is measuring")
            if now < self._began_at[0] + HOUR_S:
                return Refusal("too-often", f"it allows {TESTS_PER_HOUR} measurements an hour")
            self._test = (peer_id, hello.token)
            self._began_at.append(now)
            self._bytes_left = TEST_BYTES
        # The connections of the previous direction may still be closing.
        if now >= self._began_at[-1] + TEST_S or self._bytes_left <= 0 or len(self._streams) >= 2 * MAX_STREAMS:
            return Refusal("too-much", "the measurement has reached its limit")
        return None

    def serve(self, stream: Stream, *, sends: bool) -> None:
        """Send or drop filler over a connection that was admitted, until it closes or the test ends."""
        self._streams[stream] = self._loop.call_at(self._began_at[-1] + TEST_S, stream.interrupt)
        stream.start(partial(self._move_filler, sends=sends), self._on_ended)

    def close(self) -> None:
        """End the test."""
        for stream in self._streams:
            stream.interrupt()

    def _on_ended(self, stream: Stream, failure: Exception | None) -> None:
        self._streams.pop(stream).cancel()

    def _move_filler(self, stream: Stream, *, sends: bool) -> None:
        for nbytes in move_filler(stream.records, sends=sends):
            with self._lock:
                self._bytes_left -= nbytes
                if self._bytes_left <= 0:
                    return
