"""The network between nodes: delay, jitter, loss, duplicates, reordering, bandwidth, and partitions."""

from __future__ import annotations

import math
import random
from collections.abc import Hashable, Iterable
from dataclasses import dataclass

_MAX_LATE_S = 0.3
"""How much later a reordered or duplicated message can arrive."""


@dataclass(frozen=True)
class Quality:
    """How messages travel."""

    delay_s: float = 0.02
    jitter_s: float = 0.01
    loss: float = 0.0
    """Share of the messages that are lost."""
    duplicate: float = 0.0
    """Share that arrive twice."""
    reorder: float = 0.0
    """Share that are overtaken by later ones."""
    up_bytes_per_s: float = 0.0
    """Upload rate of every node; 0 for unlimited."""


@dataclass(frozen=True)
class Partition:
    """A partition: nothing passes from `one` to `other`, and with `both` nothing passes back."""

    one: frozenset[str]
    other: frozenset[str]
    both: bool

    def blocks(self, sender: str, receiver: str) -> bool:
        """Whether it loses a message."""
        forward = sender in self.one and receiver in self.other
        return forward or (self.both and sender in self.other and receiver in self.one)


class Network:
    """Decides when a message arrives, and how often.

    Args:
        rng: the world's randomness.
        quality: of all links that `set_pair` does not change.
    """

    def __init__(self, rng: random.Random, quality: Quality) -> None:
        self.quality = quality
        self._rng = rng
        self._pairs: dict[tuple[str, str], Quality] = {}
        self._partitions: dict[int, Partition] = {}
        self._numbers = 0
        self._free_at: dict[str, float] = {}
        self._ordered: dict[tuple[str, str, bool], float] = {}
        self._downlinks: dict[str, float] = {}
        """Node -> bytes/s that it can receive over ordered links, if that is limited."""
        self._links: dict[tuple[str, str], float] = {}
        """(Sender, receiver) -> bytes/s of the path between them, if that is limited."""
        self._passed_at: dict[Hashable, float] = {}
        """Downlink or path -> when its last message has passed."""
        self._throttles: dict[str, tuple[float, float]] = {}
        """Node -> the bytes/s to which its uplink has fallen, and when it recovers."""

    def set_pair(self, sender: str, receiver: str, quality: Quality) -> None:
        """Set the quality of the link from one node to another."""
        self._pairs[sender, receiver] = quality

    def limit_downlink(self, receiver: str, bytes_per_s: float) -> None:
        """Set the rate that all ordered links to a node share."""
        self._downlinks[receiver] = bytes_per_s

    def throttle(self, sender: str, bytes_per_s: float, until: float) -> None:
        """Slow down the ordered links of a node whose uplink is otherwise unlimited. Its backlog leaves at the end."""
        self._throttles[sender] = bytes_per_s, until

    def limit_path(self, one: str, other: str, bytes_per_s: float) -> None:
        """Set the rate of the ordered link between two nodes in each direction, as a slow relay does."""
        self._links[one, other] = self._links[other, one] = bytes_per_s

    def partition(self, one: Iterable[str], other: Iterable[str], *, both: bool = True) -> int:
        """Begin a partition; returns its number."""
        self._numbers += 1
        self._partitions[self._numbers] = Partition(frozenset(one), frozenset(other), both)
        return self._numbers

    def heal(self, number: int) -> None:
        """End a partition."""
        self._partitions.pop(number, None)

    def heal_all(self) -> None:
        """End all partitions."""
        self._partitions.clear()

    def blocked(self, sender: str, receiver: str) -> bool:
        """Whether a partition separates a sender from a receiver."""
        return bool(self._partitions) and any(one.blocks(sender, receiver) for one in self._partitions.values())

    def arrivals(self, now: float, sender: str, receiver: str, nbytes: int = 0) -> tuple[float, ...]:
        """Times at which a datagram arrives: one, none or two."""
        if self._partitions and self.blocked(sender, receiver):
            return ()
        quality = self._pairs.get((sender, receiver), self.quality) if self._pairs else self.quality
        rng = self._rng.random
        at = now + quality.delay_s + quality.jitter_s * rng()
        if quality.up_bytes_per_s and nbytes:
            at += self._queue(now, sender, nbytes / quality.up_bytes_per_s)
        if quality.loss and rng() < quality.loss:
            return ()
        if quality.reorder and rng() < quality.reorder:
            at += _MAX_LATE_S * rng()
        if quality.duplicate and rng() < quality.duplicate:
            return at, at + _MAX_LATE_S * rng()
        return (at,)

    def ordered_arrival(
        self, now: float, sender: str, receiver: str, nbytes: int = 0, *, urgent: bool = False
    ) -> float | None:
        """When a message arrives over a reliable, ordered link, which repeats lost ones. None in a partition.

        Urgent messages have a connection of their own. They take their share of a line, but do not wait for others.
        """
        if self.blocked(sender, receiver):
            return None
        quality = self._pairs.get((sender, receiver), self.quality)
        at = now + quality.delay_s + quality.jitter_s * self._rng.random()
        waits = self._queue(now, sender, nbytes / quality.up_bytes_per_s) if quality.up_bytes_per_s and nbytes else 0.0
        for place, rate in self._limits(sender, receiver):  # bytes arrive while later ones are still being sent
            passed_at = self._passed_at[place] = max(now, self._passed_at.get(place, 0.0)) + nbytes / rate
            waits = max(waits, passed_at - now)
        at += self.transfer_s(sender, receiver, nbytes) if urgent else waits
        thin_rate, recovers_at = self._throttles.get(sender, (0.0, now))
        if now < recovers_at:
            queued_s = self._queue(now, sender, nbytes / thin_rate)
            at += min(nbytes / thin_rate if urgent else queued_s, recovers_at - now)
        while quality.loss and self._rng.random() < quality.loss:
            at += 2 * quality.delay_s + 0.2
        at = max(at, self._ordered.get((sender, receiver, urgent), 0.0))
        self._ordered[sender, receiver, urgent] = at
        return at

    def transfer_s(self, sender: str, receiver: str, nbytes: int) -> float:
        """Seconds that a message of this size takes by itself, on the slowest one of uplink, path and downlink."""
        up = self._pairs.get((sender, receiver), self.quality).up_bytes_per_s or math.inf
        return nbytes / min([up, *(rate for _, rate in self._limits(sender, receiver))])

    def _limits(self, sender: str, receiver: str) -> list[tuple[Hashable, float]]:
        """Return what limits a message after the sender's uplink, with its rate."""
        rates = ((receiver, self._downlinks.get(receiver)), ((sender, receiver), self._links.get((sender, receiver))))
        return [(place, rate) for place, rate in rates if rate]

    def _queue(self, now: float, sender: str, seconds: float) -> float:
        """Seconds until the sender has uploaded a message that takes `seconds` by itself."""
        free = max(now, self._free_at.get(sender, 0.0)) + seconds
        self._free_at[sender] = free
        return free - now
