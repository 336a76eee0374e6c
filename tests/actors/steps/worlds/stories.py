"""Arranged situations: each changes, message by message, what participants of a world do."""

from __future__ import annotations

from typing import Any

from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.consensus.messages import Accept, Decided, Prepare, Promise
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.pipeline.messages import Forward
from actors.steps.recovery.transfer_messages import StateRequest
from actors.steps.shared import effects, events
from actors.steps.shared.shard_jobs import Purpose
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.network import Quality
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace


class Story:
    """A world with something arranged in it; `happened` when it was."""

    def __init__(self, seed: int, layout: list[int], **changes: Any) -> None:
        self.world = StepWorld(seed, layout, Quality(0.02, 0.0), Trace(), meddle=self._meddle, **changes)
        self.happened = False

    def _meddle(self, name: str, effect: Any) -> list[Any]:
        return self.on(name, effect, effect.message if isinstance(effect, effects.Send) else None)

    def on(self, name: str, effect: Any, message: Any) -> list[Any]:
        """Return what is done instead of an effect of `name`; `message` if it sends one."""
        raise NotImplementedError

    def ends_well(self, seconds: float = 60.0) -> bool:
        """Whether the run commits to its end. Raises Violation."""
        self.world.run(seconds)
        return self.world.settle(3000.0) == ""


def commits(message: Any, step: int) -> bool:
    """Whether this proposes the commit that leads to `step`."""
    if not isinstance(message, Accept) or message.decision.record is None:
        return False
    return message.decision.step == step


class CutBeforeDecision(Story):
    """All replicas of stage 1 are ready to commit, and unreachable when the leader of another stage proposes."""

    def on(self, name: str, effect: Any, message: Any) -> list[Any]:
        """Cut once."""
        if commits(message, 2) and not self.happened and not name.startswith("s1"):
            self.happened = True
            stage = tuple(node.name for node in self.world.nodes.values() if node.name.startswith("s1"))
            self.world.begin(WorldFault(self.world.now, "partition", stage, 15.0))
        return [effect]


class OnlyTheLeaderKnows(Story):
    """A majority has accepted, the leader has decided and applied, and is cut off before anybody hears of it."""

    leader = ""

    def on(self, name: str, effect: Any, message: Any) -> list[Any]:
        """No participant receives the decision from its leader."""
        decides = isinstance(message, Decided) and message.decision.record is not None
        if decides and message.decision.step == 2 and not self.happened:
            self.happened, self.leader = True, name
            self.world.begin(WorldFault(self.world.now, "partition", (name,), 20.0))
        return [] if decides and name == self.leader and message.decision.step == 2 else [effect]


class Overwritten(Story):
    """An accepted proposal names an average; a later round makes another one; the first proposal is revived."""

    _cut = -1

    def __init__(self, seed: int) -> None:
        super().__init__(seed, [2, 2], min_timeout_s=3.0)
        self.led: list[str] = []
        self.averages: list[str] = []

    def on(self, name: str, effect: Any, message: Any) -> list[Any]:
        """Isolate two leaders in turn, each before anybody else has its proposal."""
        if commits(message, 2):
            first = not self.led and name.startswith("s0")
            second = len(self.led) == 1 and name != self.led[0]
            if first or second:
                self.averages.append(message.decision.averages[1])
                self.led.append(name)
                self._isolate(name, for_good=first)
            if self.led and name == self.led[-1]:
                return []
            self.happened = len(set(self.averages)) == 2
        silent = isinstance(message, Prepare | Promise) and name == self.led[-1:] and len(self.led) == 2
        other = isinstance(message, Prepare) and name == "s1r1" and self.led
        return [] if silent or other else [effect]

    def _isolate(self, leader: str, *, for_good: bool) -> None:
        world = self.world
        if self._cut >= 0:
            world.network.heal(self._cut)
        one, other = world.named(leader).peer, world.named("s1r1").peer
        self._cut = world.network.partition([one], [peer for peer in world.nodes if peer not in (one, other)])
        world.peers.review()
        if for_good:
            world.shards.lose(world.named("s1r1"), "killed")  # its gradients are computed again, in another order
        else:
            world.kernel.after(25.0, world.faults.heal, self._cut)


class Stray(Story):
    """When the leader calls for the average, a replica just begins with a microbatch that another one has counted."""

    def on(self, name: str, effect: Any, message: Any) -> list[Any]:
        """Send it once."""
        if isinstance(message, StartAveraging) and message.step == 2 and not self.happened:
            self.happened = True
            self.world.kernel.after(0.0, self._stray, message)
        return [effect]

    def _stray(self, order: StartAveraging) -> None:
        world = self.world
        group = order.groups[0]
        victim = world.nodes[min(group, key=lambda peer: len(order.counted[peer]))]
        context = victim.core.context
        index = next(i for peer in group if peer != victim.peer for i in order.counted[peer])
        slot, ballot, number = context.plan.last_plan
        later = [order.groups[stage][0] for stage in sorted(order.groups) if stage > 0]
        route = PlannedRoute((slot, ballot, number + 1), victim.peer, (victim.peer, *later))
        again = Forward(2, index, Purpose.TRAIN, 0, route)
        world.give(victim, events.Received(victim.peer, again, ("tokens",)))


class ForgetfulDonor(Story):
    """A provider loses its receiver just after a request, and is told at once that it is back."""

    def on(self, name: str, effect: Any, message: Any) -> list[Any]:
        """Once, a moment after the request arrived."""
        if isinstance(message, StateRequest) and not self.happened:
            self.happened = True
            self.world.kernel.after(0.1, self._flap, name, effect.to)
        return [effect]

    def _flap(self, asker: str, provider: str) -> None:
        node, peer = self.world.nodes[provider], self.world.named(asker).peer
        self.world.give(node, events.PeerLost(peer, "a word of the mesh came late", True))
        self.world.give(node, events.PeerUp(peer))
