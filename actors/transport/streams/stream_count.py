"""Decides how many streams a sender needs, from the rate at which its bytes are acknowledged.

One TCP connection carries at most one *window* of bytes per round trip, and the event loop encrypts on one core.
*Streams* are further connections with a thread each, which lift both limits. The link's bulk lane reports sends and
acknowledgements to `StreamCount`, and opens or closes streams to match `wanted`.

For example, 100 MB/s over a round trip of 50 ms is 5 MB in flight, or 4 times `FULL_WINDOW_BYTES`. The link then tries
16 streams, and after the trial keeps twice the windows that it has lately needed: 8, if the rate has not risen.
"""

from __future__ import annotations

import math
from collections import deque

SAMPLE_BYTES = 8 << 20
"""A rate is measured over at least this many bytes, so that a burst of delayed acknowledgements does not count."""
SAMPLE_ROUND_TRIPS = 2
MIN_SAMPLE_S = 0.02
FULL_WINDOW_BYTES = 3 << 19
"""A connection that carries more in a round trip may be bounded by its window: this is half of the default one."""
TRIAL_STREAMS = 16
TRIAL_ROUND_TRIPS = 50
"""A full window does not show what the line could carry, and each new connection takes some 20 round trips to reach
its rate. So a link tries at least `TRIAL_STREAMS` at once, and after this time keeps as many as its rate needs."""
FAST_BYTES_PER_S = 50e6
"""From this rate on, encryption leaves the event loop. It would take a tenth of the loop's time."""
THREAD_BYTES_PER_S = 250e6
"""The rate that is expected of one thread: a quarter of a core's, which it shares with the shards."""
KEEP_S = 30.0
"""Streams that were not needed for this long are given back. With less, they are opened anew for each step."""

# After a stream has failed, none is opened for a time that doubles between these bounds.
FIRST_PAUSE_S = 1.0
MAX_PAUSE_S = 300.0


class StreamCount:
    """Estimates how many streams one link needs in one direction. Times are seconds of any one clock.

    Args:
        least: streams that it has without a need.
        most: the limit.
        cores: that this process may use.
    """

    def __init__(self, least: int, most: int, cores: int) -> None:
        self._least = least
        self._most = most
        self._cores = cores
        self._wanted = 0
        self._trial_until = -math.inf
        self._needs: deque[tuple[float, int]] = deque()
        """(time, streams that were useful then), for the maximum over the last `KEEP_S`. Times rise and counts fall."""
        self._busy_since: float | None = None
        self._sample_s = 0.0
        self._sample_bytes = 0
        self._pause_s = FIRST_PAUSE_S
        self._paused_until = -math.inf

    def wanted(self, now: float) -> int:
        """Return how many streams the sender should have."""
        while self._needs and now - self._needs[0][0] > KEEP_S:
            self._needs.popleft()
        if now >= self._trial_until:
            self._wanted = min(self._wanted, self._needs[0][1] if self._needs else 0)
        return min(self._most, max(self._least, self._wanted))

    def on_sent(self, now: float) -> None:
        """Start the clock for the rate, because a large message has begun."""
        if self._busy_since is None:
            self._busy_since = now

    def on_acked(self, nbytes: int, now: float, round_trip_s: float, *, is_busy: bool) -> None:
        """Add acknowledged bytes to the rate sample. Only the time in which messages were under way counts.

        Args:
            nbytes: of these messages.
            now: the time.
            round_trip_s: that of the empty line, since queues in routers say nothing about windows; 0 if unknown.
            is_busy: further large messages are under way.
        """
        if self._busy_since is None:
            return
        self._sample_s += now - self._busy_since
        self._sample_bytes += nbytes
        self._busy_since = now if is_busy else None
        long_enough = self._sample_s >= max(MIN_SAMPLE_S, SAMPLE_ROUND_TRIPS * round_trip_s)
        if long_enough and self._sample_bytes >= SAMPLE_BYTES:
            self._on_rate(self._sample_bytes / self._sample_s, round_trip_s, now)
            self._sample_s = 0.0
            self._sample_bytes = 0

    def on_delivery_rate(self, bytes_per_s: float, round_trip_s: float, now: float) -> None:
        """Use the kernel's rate of the last round trip, which shows a full window long before a message does."""
        if bytes_per_s * round_trip_s > FULL_WINDOW_BYTES:
            self._on_rate(bytes_per_s, round_trip_s, now)

    def on_broken(self) -> None:
        """Stop the clock for the rate, because the connection is gone."""
        self._busy_since = None

    def on_failed(self, now: float) -> None:
        """Pause the opening of streams, since one has failed. Several that fail together count once."""
        if now < self._paused_until:
            return
        if now > self._paused_until + KEEP_S:
            self._pause_s = FIRST_PAUSE_S
        self._paused_until = now + self._pause_s
        self._pause_s = min(2 * self._pause_s, MAX_PAUSE_S)

    def may_open(self, now: float) -> bool:
        """Whether the last failure is long enough ago."""
        return now >= self._paused_until

    def _on_rate(self, bytes_per_s: float, round_trip_s: float, now: float) -> None:
        """Update the demand from a measured rate: enough streams for the bytes in flight, and enough threads."""
        # Rate times round trip is the bytes in flight.
        windows = math.ceil(bytes_per_s * round_trip_s / FULL_WINDOW_BYTES)
        threads = 0
        if bytes_per_s >= FAST_BYTES_PER_S:
            threads = min(2 * self._cores, math.ceil(bytes_per_s / THREAD_BYTES_PER_S))
        useful = max(threads, 2 * windows if windows > 1 else 0)  # with room for a line that becomes faster
        if windows > max(1, self._wanted):
            self._wanted = max(useful, TRIAL_STREAMS)
            self._trial_until = now + TRIAL_ROUND_TRIPS * round_trip_s
        self._wanted = max(self._wanted, threads)
        while self._needs and self._needs[-1][1] <= useful:
            self._needs.pop()
        self._needs.append((now, useful))
