"""How fast participants compute, as they have measured it, and which links between them are slow."""

from __future__ import annotations

from actors.steps.consensus.planned_route import SlowLink

AVOIDED_STEPS = 10
"""Routes try a slow link again after this many steps."""


class MeasuredSpeeds:
    """Tokens/s of each peer's shards, or of its uplink or downlink if that is slower."""

    def __init__(self) -> None:
        self._speeds: dict[str, float] = {}
        self.slow_links: tuple[SlowLink, ...] = ()
        """As the newest plan has named them."""

    def avoided_links(self, step: int) -> tuple[SlowLink, ...]:
        """Return the slow links that routes avoid in a step."""
        return tuple(link for link in self.slow_links if link.step <= step < link.step + AVOIDED_STEPS)

    def learn(self, speeds: dict[str, float]) -> None:
        """Take newer measurements: peer id -> tokens/s, 0 if there is none."""
        self._speeds.update({peer: speed for peer, speed in speeds.items() if speed > 0})

    def forget(self, peer: str) -> None:
        """Drop the measurement of a peer that has gone."""
        self._speeds.pop(peer, None)

    def of(self, peer: str) -> float:
        """Return the measured tokens/s of a peer, or the mean of the known ones if it was not measured yet."""
        known = self._speeds.values()
        return self._speeds.get(peer) or (sum(known) / len(known) if known else 1.0)

    def measured(self, peer: str) -> bool:
        """Whether a peer's tokens/s are known."""
        return peer in self._speeds
