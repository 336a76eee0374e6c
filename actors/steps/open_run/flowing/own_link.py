"""When nearly all contributors fall silent at once, the leader suspects its own link, and waits for them."""

from __future__ import annotations

import math

from actors.steps.consensus.contributors import MachineName
from actors.steps.core.step_state import StepContext

FEWEST = 3
"""The machines of fewer people may well vanish together."""
WITNESSES = 1 / 8
"""The link works while more than this share of them is heard. A few may sit in the lab's own network."""
SILENT_HEARTBEATS = 2.5
"""It is in doubt after this time, which is before gossip or a deadline of the average blames anybody."""
PATIENCE_TIMEOUTS = 6.0
REFILL = 0.05
"""The leader waits for up to this many minimum timeouts at once, and for this share of all time. One person with nearly
all seats could otherwise stop the run by keeping silent."""


class OwnLink:
    """The leader calls `review` several times in a heartbeat, and asks those for a sign of life that it returns."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._patience_s = PATIENCE_TIMEOUTS * context.setup.min_timeout_s
        self._reviewed_at = -math.inf
        self._worked_at = -math.inf
        self._polled_at = -math.inf
        self._polls = 0
        self._has_given_up = False
        self.back_at: float | None = None
        """When the link has come back, while the leader still waits."""
        self.is_suspect = False
        """Whether the leader waits: it removes nobody, and lets no deadline pass."""

    def review(self) -> list[str]:
        """Look who was heard, and return whom to ask."""
        context = self._context
        setup = context.setup
        passed_s = context.now - self._reviewed_at
        self._reviewed_at = context.now
        if passed_s > setup.heartbeat_s:  # it has not led meanwhile, so nobody had a reason to talk to it
            self._worked_at = context.now
            self.is_suspect = False
        self._patience_s += -passed_s if self.is_suspect else REFILL * passed_s
        self._patience_s = min(self._patience_s, PATIENCE_TIMEOUTS * setup.min_timeout_s)
        contributors = sorted(context.view.peers & context.decision.contributors)
        witnesses = 1 + int(WITNESSES * len(contributors))
        heard = sorted(context.peers.heard_at.get(peer, -math.inf) for peer in contributors)
        self._worked_at = max(self._worked_at, heard[-witnesses] if len(heard) >= FEWEST else context.now)
        if context.now - self._worked_at >= setup.heartbeat_s and self._people(contributors) < FEWEST:
            self._worked_at = context.now
        silent_s = context.now - self._worked_at
        if silent_s <= SILENT_HEARTBEATS * setup.heartbeat_s:
            self._has_given_up = False
            self.back_at = context.now if self.back_at is None else self.back_at
        elif not self._has_given_up:
            self.is_suspect = True
            self.back_at = None
        if self.is_suspect and self._patience_s <= 0:
            self.is_suspect = False
            self._has_given_up = True
        if silent_s < setup.heartbeat_s or context.now < self._polled_at + setup.heartbeat_s / 2 or self.is_suspect:
            return []
        is_repeated = self._polled_at > self._worked_at
        self._polled_at = context.now
        self._polls += 1
        reachable = [peer for peer in contributors if peer in context.peers.reachable]
        return reachable if is_repeated else context.some_of(reachable, 2 * witnesses, self._polls)

    def _people(self, contributors: list[str]) -> int:
        names = map(self._context.name, contributors)
        return len({machine.person if (machine := MachineName.parse(name)) else name for name in names})
