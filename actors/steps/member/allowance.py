"""Bounds what small requests can make a participant send."""

from __future__ import annotations

import math
from collections import Counter

from actors.steps.shared.step_state import StepContext

BYTES = 4 << 20
"""The bytes of answers to one peer within one heartbeat after which its further requests are ignored."""


class Allowance:
    """Counts the bytes of answers. A peer that has had too many gets none, and asks again later."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._since = -math.inf
        self._sent: Counter[str] = Counter()

    def take(self, peer: str, nbytes: int) -> bool:
        """Return whether an answer may be sent."""
        context = self._context
        if context.now >= self._since + context.setup.heartbeat_s:
            self._since = context.now
            self._sent = Counter()
        if self._sent[peer] >= BYTES:
            context.ignore("a request of a peer that has asked for too much")
            return False
        self._sent[peer] += nbytes
        return True
