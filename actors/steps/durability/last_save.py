"""How long a run waits for its last checkpoint."""

from __future__ import annotations

from collections.abc import Iterable

LAST_SAVE_TIMEOUTS = 30.0
"""The run waits for its last checkpoint for at least this many minimum timeouts."""
LAST_SAVE_BYTES_PER_S = 1e6
"""It waits longer for a large stage: a second for this many bytes of its memory, of which 60 % are saved. That
suffices for one replica with an uplink of 5 Mbit/s."""

# A writer with a limit gives about half of it to the store. One that reports fewer bytes/s gets no more time.
UPLINK_FACTOR = 0.8
SLOWEST_WRITER = 62_500

SAVES_AT_END = 2
"""The last checkpoint may have to wait for one that is under way. The run then waits for both."""


def last_save_s(min_timeout_s: float, stage_bytes: Iterable[int], uplinks: Iterable[float] = ()) -> float:
    """Return how long a run waits for its last checkpoint. `uplinks` are the writers' bytes/s, if they are known."""
    rate = min([LAST_SAVE_BYTES_PER_S, *(UPLINK_FACTOR * max(one, SLOWEST_WRITER) for one in uplinks)])
    return max(LAST_SAVE_TIMEOUTS * min_timeout_s, max(stage_bytes, default=0) / rate)


def longest_stop_s(min_timeout_s: float, stage_bytes: Iterable[int]) -> float:
    """Return how long participants may save before they stop, for those who cannot see what they are writing."""
    return SAVES_AT_END * last_save_s(min_timeout_s, stage_bytes)
