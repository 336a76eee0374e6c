"""What participants hear about each other: the truth, late. It stands in for the gossip mesh."""

from __future__ import annotations

from collections.abc import Mapping

from actors.steps.protocol import StepProtocol
from actors.steps.shared import events
from orchestrator.testing.home import DOWN, Condition
from tests.worlds.nodes import Node, World

REPEATS = 0.2
"""Share of the peers that a participant hears of again after a commit."""


class PeerOracle:
    """Reports peers as up, unreachable or dead.

    Args:
        world: whose nodes, network and clock it reads.
        generations: peer -> number of its process.
    """

    def __init__(self, world: World[StepProtocol], generations: Mapping[str, int]) -> None:
        self._world = world
        self._generations = generations
        self._seen: dict[tuple[str, str], tuple[str, int]] = {}
        """(Observer, peer) -> what the observer heard last, and about which process."""
        self.suspicion_s = (4.0, 7.0)
        """The time to notice a loss that no refused connection shows, so that the mesh has to suspect the peer."""
        self.tickets: dict[str, str] = {}
        """Peer -> the ticket with which it has come."""
        self.groups: dict[str, str] = {}
        """Peer -> the site or delegate in its certificate."""

    def is_up(self, observer: str, peer: str) -> bool:
        """Whether an observer heard last that a peer is up."""
        return self._seen.get((observer, peer), ("", 0))[0] == "up"

    def forget(self, observer: str) -> None:
        """A new process has heard nothing."""
        for key in [key for key in self._seen if key[0] == observer]:
            del self._seen[key]

    def review(self, *, at_once: bool = False) -> None:
        """Something changed. Every participant hears of it after a while, if it is still so then."""
        nodes = self._world.nodes.values()
        for observer in nodes:
            for peer in nodes:
                self._review(observer, peer, at_once=at_once)

    def introduce(self, node: Node[StepProtocol]) -> None:
        """A newcomer and the others hear of each other at once. In a large world, that costs far less than `review`."""
        for other in self._world.nodes.values():
            self._review(other, node, at_once=True)
            self._review(node, other, at_once=True)

    def _review(self, observer: Node[StepProtocol], peer: Node[StepProtocol], *, at_once: bool = False) -> None:
        if observer is peer or observer.condition in DOWN:
            return
        truth = self._truth(observer, peer)
        if (truth, self._generations[peer.peer]) == self._seen.get((observer.peer, peer.peer), ("", 0)):
            return
        kernel = self._world.kernel
        delay = kernel.rng.uniform(0.1, 1.5)
        if truth != "up" and peer.condition is not Condition.CRASHED:
            delay = kernel.rng.uniform(*self.suspicion_s)
        kernel.after(0.0 if at_once else delay, self._observe, observer, observer.generation, peer)

    def repeat(self, observer: Node[StepProtocol]) -> None:
        """Tell a participant again of some peers that are up, as gossip does."""
        kernel = self._world.kernel
        for peer in self._world.nodes:
            if self.is_up(observer.peer, peer) and kernel.rng.random() < REPEATS:
                kernel.after(kernel.rng.random() * 0.1, self._repeat_up, observer, observer.generation, peer)

    def _repeat_up(self, observer: Node[StepProtocol], generation: int, peer: str) -> None:
        if self.is_up(observer.peer, peer):
            self._world.deliver(observer, generation, events.PeerUp(peer))

    def _truth(self, observer: Node[StepProtocol], peer: Node[StepProtocol]) -> str:
        """`up`, `lost` where only others reach the peer, or `gone`."""
        if peer.condition is not Condition.UP:
            return "gone"
        if not self._blocked(observer, peer):
            return "up"
        others = [node for node in self._world.up() if node is not observer and node is not peer]
        around = any(not self._blocked(observer, node) and not self._blocked(node, peer) for node in others)
        return "lost" if around else "gone"

    def _blocked(self, one: Node[StepProtocol], other: Node[StepProtocol]) -> bool:
        network = self._world.network
        return network.blocked(one.peer, other.peer) or network.blocked(other.peer, one.peer)

    def _observe(self, observer: Node[StepProtocol], generation: int, peer: Node[StepProtocol]) -> None:
        if observer.generation != generation:
            return
        key = (observer.peer, peer.peer)
        now = (self._truth(observer, peer), self._generations[peer.peer])
        before = self._seen.get(key, ("", 0))
        if now == before:
            return
        self._seen[key] = now
        truth = now[0]
        if before[0] == "up":
            lost = events.PeerLost(peer.peer, f"{peer.name} does not answer", truth == "gone")
            self._world.deliver(observer, generation, lost)
        elif truth == "gone":
            self._world.deliver(observer, generation, events.PeerLost(peer.peer, f"{peer.name} is held dead", True))
        if truth == "up":
            up = events.PeerUp(peer.peer, ticket=self.tickets.get(peer.peer, ""), group=self.groups.get(peer.peer, ""))
            self._world.deliver(observer, generation, up)
