"""Keeps the participants' measured speeds and bandwidths, and the links between them that are slow.

The figures come from the members' own reports. A leader uses them to give faster replicas more microbatches, to divide
an average by bandwidth, and to choose the stage of a newcomer.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence

from actors.steps.consensus.planned_route import SlowLink

AVOIDED_STEPS = 10
"""Routes try a slow link again after this many steps."""

SLOWEST_SPEED = 1e-3
"""Tokens/s. A peer can report any number, and plans divide by it."""

# Bytes/s. Above 200 Mbit/s, a measured rate tells more of the processor's load than of the link.
SLOWEST_UPLINK = 1e3
FASTEST_UPLINK = 25e6


class MeasuredSpeeds:
    """Tokens/s of each peer's shards, or of its uplink or downlink if that is slower."""

    def __init__(self) -> None:
        self._speeds: dict[str, float] = {}
        self._uplinks: dict[str, float] = {}
        self._downlinks: dict[str, float] = {}
        """Peer -> bytes/s, only for downlinks that have held their peers back."""
        self.transit_s = 0.0
        """The time of a microbatch's trip that no replica's speed explains, such as latency. The leader measures it."""
        self.site_peaks: dict[str, float] = {}
        """Site -> the most tokens/s that each direction of its link has lately carried in the work of a round."""
        self.site_floors: dict[str, float] = {}
        """Site -> the tokens/s that its link is assumed to carry at least, if the last round has not filled it."""
        self.slow_links: tuple[SlowLink, ...] = ()
        """The slow links, as the newest plan has named them."""

    def avoided_links(self, step: int) -> tuple[SlowLink, ...]:
        """Return the slow links that routes avoid in a step."""
        return tuple(link for link in self.slow_links if link.step <= step < link.step + AVOIDED_STEPS)

    def learn(self, speeds: dict[str, float]) -> None:
        """Take newer measurements: peer id -> tokens/s, 0 if there is none."""
        self._speeds.update({peer: max(speed, SLOWEST_SPEED) for peer, speed in speeds.items() if speed > 0})

    def learn_uplinks(self, rates: Mapping[str, float], idle: Container[str] = ()) -> None:
        """Record newer rates: peer id -> bytes/s, 0 if nothing has waited for its uplink, which then counts as fast.

        A rate of 0 is ignored for a peer without an earlier rate that was `idle`, and so had nothing to send.
        """
        for peer, rate in rates.items():
            if rate or peer not in idle or peer in self._uplinks:
                self._uplinks[peer] = min(max(rate or FASTEST_UPLINK, SLOWEST_UPLINK), FASTEST_UPLINK)

    def uplinks(self, peers: Sequence[str]) -> list[float]:
        """Return the bytes/s of some peers' uplinks. One that is not known counts as the slowest of the others."""
        slowest = min((self._uplinks[peer] for peer in peers if peer in self._uplinks), default=FASTEST_UPLINK)
        return [self._uplinks.get(peer, slowest) for peer in peers]

    def learn_downlinks(self, rates: Mapping[str, float]) -> None:
        """Take newer rates: peer id -> bytes/s, 0 if its downlink has not held it back."""
        for peer, rate in rates.items():
            if 0 < rate < FASTEST_UPLINK:
                self._downlinks[peer] = max(rate, SLOWEST_UPLINK)
            else:
                self._downlinks.pop(peer, None)

    def downlinks(self, peers: Sequence[str]) -> list[float]:
        """Return the bytes/s of some peers' downlinks. One that is not known to be a limit counts as fast."""
        return [self._downlinks.get(peer, FASTEST_UPLINK) for peer in peers]

    def links(self, peers: Sequence[str]) -> list[float]:
        """Return the bytes/s of the slower direction of some peers' links."""
        return list(map(min, self.uplinks(peers), self.downlinks(peers), strict=False))

    def is_downlink_slower(self, peer: str) -> bool:
        """Whether a peer's downlink is slower than its uplink."""
        return self.downlinks([peer])[0] < self.uplinks([peer])[0]

    def forget(self, peer: str) -> None:
        """Drop the measurement of a peer that has gone."""
        self._speeds.pop(peer, None)
        self._uplinks.pop(peer, None)
        self._downlinks.pop(peer, None)

    def of(self, peer: str) -> float:
        """Return the measured tokens/s of a peer, or the mean of the known ones if it was not measured yet."""
        known = self._speeds.values()
        return self._speeds.get(peer) or (sum(known) / len(known) if known else 1.0)

    def measured(self, peer: str) -> bool:
        """Whether a peer's tokens/s are known."""
        return peer in self._speeds

    def has_uplink(self, peer: str) -> bool:
        """Whether the rate of a peer's uplink is known."""
        return peer in self._uplinks

    def has_downlink(self, peer: str) -> bool:
        """Whether the rate of a peer's downlink is known, because it has held the peer back."""
        return peer in self._downlinks
