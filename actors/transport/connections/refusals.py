"""Refusals: each is counted and reported, and the log gets at most one line per reason every few seconds.

A *refusal* is any connection, frame or message that the transport rejects, such as a failed handshake. A stranger can
cause any number of them, so all parts of the transport report them here instead of logging them.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable

logger = logging.getLogger("tessera.transport")

LOG_INTERVAL_S = 5.0
"""Seconds between two log lines for one reason; each line names the number of omitted cases."""


class Refusals:
    """Counts refusals by reason, and reports them.

    Args:
        on_refused: called with the reason, the detail and the source of each refusal.
        clock: seconds.
    """

    def __init__(
        self, on_refused: Callable[[str, str, str], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._on_refused = on_refused
        self._clock = clock
        self._counts: Counter[str] = Counter()
        self._logged_at: dict[str, float] = {}
        self._unlogged: Counter[str] = Counter()

    @property
    def counts(self) -> dict[str, int]:
        """Reason -> number of refusals; a copy."""
        return dict(self._counts)

    def count(self, reason: str, detail: str, source: str = "") -> None:
        """Count a refusal. `source`: the peer's id, or its address if it has shown no identity."""
        self._counts[reason] += 1
        now = self._clock()
        if now - self._logged_at.get(reason, -LOG_INTERVAL_S) >= LOG_INTERVAL_S:
            self._logged_at[reason] = now
            unlogged = self._unlogged.pop(reason, 0)
            more = f" (and {unlogged} more since the last line)" if unlogged else ""
            logger.warning("refused %s: %s%s", reason, detail, more)
        else:
            self._unlogged[reason] += 1
        self._on_refused(reason, detail, source)
