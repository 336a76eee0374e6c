"""How much of its uplink a holder is trusted to have for sums, before `LINKS_LEVEL`. Pure.

The holders of a lab usually share one link. Each measures all of it while the others are silent, and its true share
only once they all send. So a holder begins with a modest rate, which grows for as long as its measurements allow.
"""

from __future__ import annotations

FIRST = 2.0
"""Up to this many times the median uplink of its stage's replicas, a holder's measurement is believed at once."""
GROWTH = 1.25
"""Beyond that, from one round to the next. So an overrated link prolongs an average by at most this factor."""


class HolderRates:
    """The rates by which the leader gives chunks to holders.

    They are kept as multiples of the stage's median, since a new leader does not know that yet.
    """

    def __init__(self) -> None:
        self._before: dict[str, float] = {}
        self._now: dict[str, float] = {}

    def rate(self, holder: str, measured: float, usual: float) -> float:
        """Return the rate for this round. `usual` is the median uplink of the replicas with a part."""
        most = max(FIRST, GROWTH * self._before.get(holder, 0.0))
        self._now[holder] = min(measured / usual, most)
        return self._now[holder] * usual

    def was_late(self, holder: str) -> None:
        """Let a holder that has held up an average begin again."""
        self._now.pop(holder, None)

    def end_round(self) -> None:
        """Forget the holders that have had no rate in this round."""
        self._before = self._now
        self._now = {}
