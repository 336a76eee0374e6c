"""The interface by which rows that are produced during a run reach the participants of a simulated world.

`WorldMonitor` polls a `Feed`. With a live source, an extension supplies it through `LIVE_FEED`.
"""

from __future__ import annotations

from collections.abc import Callable

from sharding.extensions import Hook


class Feed:
    """The feed of a run whose participants read their rows themselves. It has nothing to do."""

    @property
    def stop_reason(self) -> str:
        """Why the driver has to stop the run; empty while it may go on."""
        return ""

    def poll(self) -> None:
        """Give the participants the rows that they lack."""

    def close(self) -> None:
        """Clean up after the last poll."""

    def has_finished_run(self) -> bool:
        """Return whether the run has finished because no rows are left. Raises the error that has stopped the rows."""
        return False


LIVE_FEED: Hook[Callable[..., Feed]] = Hook("orchestrator", "world_feed", "WorldFeed")
"""Takes the config, the world, and three functions: they report an event, let a moment pass, and tell that the run is
over."""
