"""Links between simulated homes: when messages arrive, and when each side notices that a link is lost."""

from __future__ import annotations

import random
from collections.abc import Callable

from orchestrator.simulation.network import Network
from orchestrator.simulation.world import Condition

FORM_S, BREAK_S, SILENCE_S = (0.05, 0.5), (0.02, 0.3), (4.0, 8.0)
"""Shortest and longest time to connect, to notice a broken connection, and to give up a silent one."""


class SimulatedLinks:
    """Implements `LinkConditions`.

    Args:
        now: returns the world's time.
        network: carries messages.
        rng: of the world.
        condition: returns the condition of a peer's process.
    """

    def __init__(
        self, now: Callable[[], float], network: Network, rng: random.Random, condition: Callable[[str], Condition]
    ) -> None:
        self._now, self._network, self._rng, self._condition = now, network, rng, condition

    def link_arrivals(self, sender: str, receiver: str, nbytes: int, bulk: bool) -> tuple[float, ...]:
        """As over TCP: in order, and late instead of lost. A partition loses messages together with their link."""
        at = self._network.ordered_arrival(self._now(), sender, receiver, nbytes, urgent=not bulk)
        return () if at is None else (at - self._now(),)

    def transfer_s(self, sender: str, receiver: str, nbytes: int) -> float:
        """The size over the rate of the uplink or the downlink, whichever is lower."""
        return self._network.transfer_s(sender, receiver, nbytes)

    def gossip_arrivals(self, sender: str, receiver: str) -> tuple[float, ...]:
        """As datagrams: messages can be lost, duplicated and reordered."""
        return tuple(at - self._now() for at in self._network.arrivals(self._now(), sender, receiver))

    def cut(self, one: str, other: str) -> bool:
        """Whether a partition in either direction or a paused process ends a link."""
        paused = Condition.PAUSED in (self._condition(one), self._condition(other))
        return paused or self._network.blocked(one, other) or self._network.blocked(other, one)

    def notice_s(self, observer: str, peer: str, *, up: bool, vanished: bool) -> float:
        """Seconds until a peer notices: few if the connection breaks, more if it only becomes silent."""
        if up:
            return self._rng.uniform(*FORM_S)
        broken = vanished and self.refuses(peer) and not self._network.blocked(peer, observer)
        return self._rng.uniform(*(BREAK_S if broken else SILENCE_S))

    def refuses(self, peer: str) -> bool:
        """Whether a dead process's machine refuses connections; a dead machine does not answer."""
        return self._condition(peer) is not Condition.MACHINE_CRASHED
