"""How long saving and loading a state may take."""

from __future__ import annotations

from collections.abc import Iterable

from actors.steps.shared.step_state import StepContext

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
    rate = min([LAST_SAVE_BYTES_PER_S, *(UPLINK_FACTOR * max(uplink, SLOWEST_WRITER) for uplink in uplinks)])
    return max(LAST_SAVE_TIMEOUTS * min_timeout_s, max(stage_bytes, default=0) / rate)


def longest_stop_s(min_timeout_s: float, stage_bytes: Iterable[int]) -> float:
    """Return the longest time that participants may save before they stop, for callers that cannot watch them."""
    return SAVES_AT_END * last_save_s(min_timeout_s, stage_bytes)


_DISK_BYTES_PER_S = 25e6
"""Shards get a second for this many bytes of their stage's memory, as from a crowded network file system. A deadline
only has to find shards that hang, and one that is too short makes them begin again."""


def load_allowance_s(context: StepContext) -> float:
    """Return the time that shards get to build or read the largest stage, beyond that of a small one."""
    return max(context.setup.stage_bytes, default=0) / _DISK_BYTES_PER_S


def await_load(context: StepContext, replay_s: float = 0.0) -> None:
    """Start the timer for a state that the shards read from this machine's disk."""
    extra_s = context.setup.needs(context.me.stage) / _DISK_BYTES_PER_S + replay_s
    text = f"the shards of {context.me.name} took no state"
    context.timeouts.start(context.now, ("load",), "load", text, extra_s=extra_s)
