"""What can go wrong in a world of the step protocol, and when it does."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from actors.faults.trigger import Trigger, phases_of, step_of
from actors.interface.fault_schedule import Fault, Lie, StepPhase
from actors.lies.liar import Liar
from actors.steps.protocol import StepProtocol
from actors.steps.rounds.phases import LeaderPhase
from actors.steps.shared import events
from orchestrator.testing.faults import Place, ScheduledFaults, WorldFault
from orchestrator.testing.home import Condition
from orchestrator.testing.network import Quality
from tests.worlds.nodes import Node, World
from tests.worlds.steps.invariants import Invariants
from tests.worlds.steps.peer_oracle import PeerOracle
from tests.worlds.steps.shards import Shards


class FaultInjector:
    """Lets faults happen.

    Args:
        world: whose processes and network are hit.
        shards: of its participants.
        peers: tells the others what happened.
        arrive: lets a participant of this name join.
    """

    def __init__(
        self, world: World[StepProtocol], shards: Shards, peers: PeerOracle, arrive: Callable[[str], object]
    ) -> None:
        self._world = world
        self._shards = shards
        self._peers = peers
        self._arrive = arrive
        self._losses = 0
        """Periods of loss that are not over."""
        self.liars: dict[str, Liar] = {}
        """Name of a participant that lies -> its lies."""
        self.reached: Counter[str] = Counter()
        """Kind of fault, and what the run was doing -> how often they met."""

    def begin(self, fault: WorldFault) -> None:
        """Let a fault happen now, unless its victim has not joined yet."""
        world = self._world
        kernel = self._world.kernel
        nodes = [node for name in fault.who for node in world.nodes.values() if node.name == name]
        if len(nodes) < len(fault.who) and fault.kind != "join":
            return
        self.reached[f"{fault.kind} / {self._moment(fault)}"] += 1
        match fault.kind:
            case "join":
                self._arrive(fault.who[0])
            case "leave":
                if nodes[0].condition is Condition.UP:
                    world.deliver(nodes[0], nodes[0].generation, events.LeaveRequested("enough"))
                return  # the others see nothing yet
            case "kill":
                world.crash(nodes[0])
                self._restart_after(fault.seconds, nodes[0])
            case "kill-midway":
                world.crash_between(nodes[0], int(fault.value), lambda: self._died_between(nodes[0], fault.seconds))
            case "freeze":
                world.pause(nodes[0], fault.seconds)
                kernel.after(fault.seconds + 0.001, self._peers.review)
            case "partition" | "one-way" | "pair":
                self._partition(fault, [node.peer for node in nodes])
            case "loss":
                self._lose_messages(fault)
            case "slow":
                self._shards.engines[nodes[0].peer].speed = fault.value
                kernel.after(fault.seconds, self._normal_speed, nodes[0].peer)
            case "lie" if fault.lie is Lie.NAN:
                self._shards.engines[nodes[0].peer].glitches += 1
            case "lie" if fault.lie is not None:
                self.liars.setdefault(nodes[0].name, Liar()).begin(fault.lie)
            case "kill-shard":
                self._shards.lose(nodes[0], f"the shard of {nodes[0].name} was killed")
            case "freeze-shard":
                self._shards.engines[nodes[0].peer].paused_until = world.now + fault.seconds
        self._peers.review()

    def restart(self, node: Node[StepProtocol]) -> None:
        """Start a crashed process again."""
        if node.condition is Condition.CRASHED:
            self._world.restart(node, memory=True)

    def _restart_after(self, seconds: float, node: Node[StepProtocol]) -> None:
        if seconds:
            self._world.kernel.after(seconds, self.restart, node)

    def _died_between(self, node: Node[StepProtocol], seconds: float) -> None:
        self.reached["death between effects"] += 1
        self._restart_after(seconds, node)
        self._peers.review()

    def _partition(self, fault: WorldFault, peers: list[str]) -> None:
        others = [peer for peer in self._world.nodes if peer not in peers]
        if fault.kind == "pair":
            peers, others = peers[:1], peers[1:]
        number = self._world.network.partition(peers, others, both=fault.kind != "one-way")
        self._world.kernel.after(fault.seconds, self.heal, number)

    def heal(self, number: int) -> None:
        """End a partition."""
        self._world.network.heal(number)
        self._peers.review()

    def _lose_messages(self, fault: WorldFault) -> None:
        network = self._world.network
        self._losses += 1
        network.quality = Quality(network.quality.delay_s, network.quality.jitter_s, fault.value, 0.1, 0.2)
        self._world.kernel.after(fault.seconds, self._stop_loss)

    def _stop_loss(self) -> None:
        self._losses -= 1
        if not self._losses:
            usual = self._world.network.quality
            self._world.network.quality = Quality(usual.delay_s, usual.jitter_s)

    def _normal_speed(self, peer: str) -> None:
        self._shards.engines[peer].speed = 1.0

    def leader_phase(self) -> tuple[str, list[str]]:
        """What the leader does, or `apply` while a commit is applied, and the names of all that lead."""
        up = self._world.up()
        leaders = [node for node in up if node.core.leader_phase is not LeaderPhase.IDLE]
        if not leaders:
            return "", []
        applying = any(node.core.context.held.applying is not None for node in up)
        return "apply" if applying else leaders[0].core.leader_phase.value, [node.name for node in leaders]

    def _moment(self, fault: WorldFault) -> str:
        """What the leader does when a fault happens, and whether the fault hits the leader."""
        phase, leaders = self.leader_phase()
        hit = "leader" if any(name in fault.who for name in leaders) else "member"
        return f"{hit} in {phase}" if leaders else "no leader"


class ScheduleInjector:
    """Lets the faults of a user's schedule happen at their second or phase of a step, as `Injector` does in real runs.

    Args:
        world: whose participants are hit.
        injector: lets the faults happen.
        invariants: know the leaders of decided steps.
        faults: the schedule; seconds count from now.
    """

    def __init__(
        self, world: World[StepProtocol], injector: FaultInjector, invariants: Invariants, faults: Sequence[Fault]
    ) -> None:
        self._world = world
        self._injector = injector
        self._invariants = invariants
        self._faults = ScheduledFaults(faults, lambda: [_place(node) for node in world.nodes.values()])
        self.missing = self._faults.missing
        self._triggers = {peer: Trigger(self._faults.faults, *_place(node)) for peer, node in world.nodes.items()}
        for peer, trigger in self._triggers.items():
            for number, fault in trigger.timed():
                world.kernel.after(fault.second or 0.0, self._strike, world.nodes[peer], number, False)

    def after_event(self, node: Node[StepProtocol]) -> None:
        """A node has handled an event: faults at the beginning of its step may be due."""
        core = node.core
        if node.condition is Condition.UP and core.context.plan.workers and not core.finished:
            self._enter(node, core.step, StepPhase.BEGIN, leads=core.is_leader)

    def before_effect(self, node: Node[StepProtocol], effect: Any) -> None:
        """A node is about to do something that may begin a phase of its step."""
        for phase in phases_of(effect):
            step = step_of(effect, node.core.step)
            record = self._invariants.decided.get(step)
            led = record is not None and record.leader == node.name
            self._enter(node, step, phase, leads=led or node.core.is_leader)

    def _enter(self, node: Node[StepProtocol], step: int, phase: StepPhase, *, leads: bool) -> None:
        trigger = self._triggers.get(node.peer)
        for number, _ in trigger.due(step, phase, leads=leads) if trigger is not None else ():
            self._world.kernel.after(0.0, self._strike, node, number, True)

    def _strike(self, node: Node[StepProtocol], number: int, leads: bool) -> None:
        leads = leads or node.core.is_leader
        for fault in self._faults.strike(number, _place(node), self._world.now, leads=leads):
            self._world.say(node, fault)
            self._injector.begin(fault)


def _place(node: Node[StepProtocol]) -> Place:
    return node.name, node.core.stage, int(node.name.partition("r")[2])
