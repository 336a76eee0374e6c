"""Decides when a peer is lost, from times that are passed in.

Each `PeerLink` reports to its `Liveness` what happens on its two connections (*lanes*), and polls `reason_lost`. A link
on *standby* was closed on purpose, because it is unused.

A peer whose connections broke and whose machine refuses further ones is lost at once, because its process has ended.
Otherwise there are three timeouts: for a link that never formed, for one that broke, and for a peer that sends nothing.
A stall of this process extends them all: it says nothing about the peer.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from actors.transport.connections.profile import LinkProfile
from actors.transport.wire.values import LinkState, Path

REFUSAL_LEAD_S = 1.0
"""A refused connection counts for a break that is noticed up to this many seconds later."""


class Liveness:
    """The state of one link. Times are seconds of any one clock."""

    def __init__(self, profile: LinkProfile, now: float) -> None:
        self._profile = profile
        self._wanted_at = now
        self._broken_at: float | None = None
        self.heard_at = now
        """When the peer sent something last."""
        self._refused_at = -math.inf
        self._standby = False
        self._redial_s = profile.redial_s
        self.up = False
        """Whether both lanes work."""
        self.lost = False
        """The loss was reported; False again when the link forms."""

    def on_up(self, now: float) -> None:
        """Mark the peer as up, now that both lanes work."""
        self.up = True
        self.lost = False
        self._broken_at = None
        self.heard_at = now
        self._standby = False
        self._redial_s = self._profile.redial_s

    def on_standby(self) -> None:
        """Suspend the timeouts, since a link that is not needed cannot lose its peer."""
        self.up = False
        self._standby = True

    def on_wanted(self, now: float) -> None:
        """Start the timeout of a link that leaves standby. It is longer than after a break: many may form at once."""
        self._standby = False
        self._broken_at = now
        self._redial_s = self._profile.redial_s + self._profile.handshake_s

    def on_broken(self, now: float) -> None:
        """Start the timeout for a broken lane. It runs from the first of several breaks."""
        if self.up:
            self.up = False
            self._broken_at = now

    def on_bytes(self, now: float) -> None:
        """Note that the peer has sent something."""
        self.heard_at = now

    def on_refused(self, now: float) -> None:
        """Note that the peer's machine has refused a connection."""
        self._refused_at = now

    def mark_lost(self) -> None:
        """Note that the loss was reported, so that it is not reported again."""
        self.up = False
        self.lost = True
        self._broken_at = None

    def state(self, paths: Collection[Path], *, silent: bool, formed: bool) -> LinkState:
        """Return the state for users.

        Args:
            paths: of its connections.
            silent: pings are not answered.
            formed: it has formed since it was lost last.
        """
        if self.up:
            path = next((path for path in (Path.RELAYED, Path.PUNCHED) if path in paths), Path.DIRECT)
            return LinkState.DEGRADED if silent else LinkState(path)
        if self._standby:
            return LinkState.STANDBY
        if self.lost:
            return LinkState.LOST
        return LinkState.BROKEN if formed else LinkState.DIALING

    def extend_after_stall(self, seconds: float, now: float = math.inf) -> None:
        """Extend all timeouts by the seconds in which this process did not run. No time is moved past `now`."""
        self._wanted_at = min(now, self._wanted_at + seconds)
        self.heard_at = min(now, self.heard_at + seconds)
        if self._broken_at is not None:
            self._broken_at = min(now, self._broken_at + seconds)

    def reason_lost(self, now: float) -> str | None:
        """Return why the peer is lost; None if it is not, or if the loss was reported."""
        profile = self._profile
        if self.lost or self._standby:
            return None
        if self.up:
            silent = now - self.heard_at
            return f"silent for {silent:.1f} s" if silent > profile.silence_s else None
        if self._broken_at is not None:
            if self._refused_at > self._broken_at - REFUSAL_LEAD_S:
                return "its connections broke, and its machine refuses further ones"
            broken = now - self._broken_at
            if broken <= self._redial_s:
                return None
            return f"its connection broke and did not form again within {broken:.1f} s"
        waited = now - self._wanted_at
        return f"never connected within {waited:.1f} s" if waited > profile.connect_s else None
