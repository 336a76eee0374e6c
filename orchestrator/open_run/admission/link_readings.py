"""What a door concludes from its measurements of machines' links. Other traffic can only lower a rate. Pure."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from orchestrator.open_run.admission.client import is_conclusive
from orchestrator.open_run.admission.door import CLEARLY_FASTER, MAX_WAITING
from orchestrator.open_run.admission.messages import Request

RECENT_S = 300.0
"""A reading outweighs lower ones for this long."""
MAX_SENT = 64


class _Reading(NamedTuple):
    mbps: float = 0.0
    until: float = 0.0
    """When it stops being recent."""


class LinkReadings:
    """Keeps the best recent rate of each direction, for the machines that were measured last."""

    def __init__(self) -> None:
        self._links: dict[tuple[str, str], list[_Reading]] = {}
        """Account and machine -> its uplink and its downlink."""
        self._sent: deque[tuple[str, _Reading]] = deque(maxlen=MAX_SENT)
        """The newest rates at which the door has sent, each with the receiver's address."""

    def of(self, request: Request) -> tuple[float, float]:
        """Return the Mbit/s up and down of the machine that asks; 0 for what was not measured."""
        up, down = self._links.get((request.key, request.machine), [_Reading()] * 2)
        return up.mbps, down.mbps

    def note(self, now: float, request: Request, source: str, up_mbps: float, down_mbps: float) -> float:
        """Take a measurement, and return the downlink; 0 if the door's own busy uplink may have set that rate."""
        if down_mbps and is_conclusive(request.padding, up_mbps, down_mbps):
            self._sent.append((source, _Reading(down_mbps, now + RECENT_S)))
        to_others = max((one.mbps for to, one in self._sent if to != source and now < one.until), default=0.0)
        is_doubtful = 0 < down_mbps < up_mbps and to_others < CLEARLY_FASTER * down_mbps
        believed_mbps = 0.0 if is_doubtful else down_mbps
        # A short measurement may have seen a burst. It counts only until the next one.
        until = now + RECENT_S if is_conclusive(request.padding, up_mbps, believed_mbps) else now
        rates = (up_mbps, up_mbps if is_doubtful else down_mbps)  # in doubt, the uplink alone decides
        key = (request.key, request.machine)
        known = self._links.pop(key, [_Reading()] * 2)
        self._links[key] = [_better(now, old, _Reading(mbps, until)) for old, mbps in zip(known, rates, strict=True)]
        if len(self._links) > MAX_WAITING:
            del self._links[next(iter(self._links))]
        return believed_mbps


def _better(now: float, old: _Reading, new: _Reading) -> _Reading:
    return max((one for one in (old, new) if now < one.until), default=new)
