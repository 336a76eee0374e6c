"""A gossip mesh in virtual time: the membership protocol of real participants, on a network with faults."""

from __future__ import annotations

import random
from collections import Counter, OrderedDict
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Any

from actors.membership.membership import Membership
from actors.membership.state.events import (
    Changed,
    Contact,
    Join,
    Leave,
    LinkBroken,
    Received,
    Send,
    Tick,
    Unreachable,
)
from actors.membership.state.messages import (
    Ack,
    Digest,
    Gossip,
    Message,
    MissingStatements,
    Nack,
    Ping,
    PingRequest,
    RecordRequest,
    Sync,
)
from actors.membership.state.profile import MembershipProfile
from actors.membership.state.statements import LocalMember, MemberState, Statement, StatementSigner
from actors.run_events.base import RunEvent
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import DOWN, Condition
from orchestrator.testing.network import Quality
from orchestrator.testing.stub_crypto import StubCrypto, credential_of
from tests.worlds.membership.invariants import MeshInvariants
from tests.worlds.nodes import Node, World
from tests.worlds.trace import Trace

PACKET = 14 + 52 + 22 + 4
"""Bytes around a message: Ethernet (as loopback counts it), TCP/IP, TLS, and the length prefix."""
FIELDS: dict[type, int] = {
    Ping: 24,
    Ack: 24,
    PingRequest: 50,
    Nack: 12,
    Gossip: 8,
    MissingStatements: 8,
    Sync: 16,
    Digest: 20,
    RecordRequest: 8,
}
"""Bytes of the fields of fixed size."""
RUN = "simulated"
DIAL_S = 2.0
_TICK = Tick()


def size_of(message: Message) -> int:
    """Bytes of a message on the wire, to within a few."""
    size = PACKET + FIELDS[type(message)]
    if isinstance(message, Digest):
        return size + len(message.entries)
    if isinstance(message, RecordRequest):
        return size + len(message.ids)
    if isinstance(message, Nack) or not message.updates:
        return size
    return size + sum(map(len, message.updates)) + 3 * len(message.updates)


class MeshFaultInjector:
    """Lets faults happen.

    Args:
        world: whose processes and network are hit.
        reached: counts faults by kind.
    """

    def __init__(self, world: World[Membership], reached: Counter[str]) -> None:
        self._world = world
        self._reached = reached
        self._usual = world.network.quality
        self._losses = 0
        """Periods of loss that are not over."""
        self.doomed: set[str] = set()
        """Names of members that go for good."""

    def schedule(self, faults: Iterable[WorldFault]) -> None:
        """Let these faults happen, seconds counted from now."""
        for fault in faults:
            if fault.for_good:
                self.doomed.update(fault.who)
            self._world.kernel.after(fault.at, self._begin, fault)

    def _begin(self, fault: WorldFault) -> None:
        world = self._world
        self._reached[f"fault {fault.kind}"] += 1
        if world.trace is not None:
            world.trace.add(world.now, "-----", fault)
        if fault.kind in ("partition", "one-way"):
            one = {world.named(name).peer for name in fault.who}
            number = world.network.partition(one, world.nodes.keys() - one, both=fault.kind == "partition")
            world.kernel.after(fault.seconds, world.network.heal, number)
        elif fault.kind == "loss":
            half = fault.value / 2
            world.network.quality = replace(self._usual, loss=fault.value, duplicate=half, reorder=fault.value)
            self._losses += 1
            world.kernel.after(fault.seconds, self._stop_loss)
        for name in fault.who:
            self._hit(world.named(name), fault)

    def _hit(self, node: Node[Membership], fault: WorldFault) -> None:
        world = self._world
        match fault.kind:
            case "kill" | "kill-machine":
                world.crash(node, machine=fault.kind == "kill-machine")
                self._restart_after(fault.seconds, node, memory=bool(fault.value))
            case "kill-midway":
                world.crash_between(node, int(fault.value), partial(self._died_midway, node, fault.seconds))
            case "freeze":
                world.pause(node, fault.seconds)
            case "slow":
                node.slow_s = fault.value
                world.kernel.after(fault.seconds, self._normal_speed, node)
            case "leave" if node.condition is Condition.UP:
                world.give(node, Leave())

    def _died_midway(self, node: Node[Membership], seconds: float) -> None:
        self._reached["death between effects"] += 1
        self._restart_after(seconds, node, memory=True)

    def _restart_after(self, seconds: float, node: Node[Membership], *, memory: bool) -> None:
        if seconds:
            self._world.kernel.after(seconds, self._restart, node, memory)

    def _restart(self, node: Node[Membership], memory: bool) -> None:
        if node.condition in DOWN:
            self._reached["restart with memory" if memory else "restart without memory"] += 1
            self._world.restart(node, memory=memory)

    def _stop_loss(self) -> None:
        self._losses -= 1
        if not self._losses:
            self._world.network.quality = self._usual

    def _normal_speed(self, node: Node[Membership]) -> None:
        node.slow_s = 0.0


class MembershipWorld(World[Membership]):
    """Members of one mesh.

    Args:
        seed: replays everything.
        profile: timing of the members.
        quality: of the network.
        trace: records what happens.
        count_bytes: whether to add up message sizes, which is slower.
        formed: whether members begin in one mesh; otherwise they join through the first one.
    """

    def __init__(
        self,
        seed: int,
        nodes: int,
        profile: MembershipProfile,
        quality: Quality | None = None,
        trace: Trace | None = None,
        *,
        count_bytes: bool = False,
        formed: bool = True,
    ) -> None:
        super().__init__(seed, quality or Quality(), lambda stalled_s: _TICK, trace)
        self.profile = profile
        self.invariants = MeshInvariants(self.nodes, self.violation)
        self.messages = 0
        self.bytes = 0
        self.busiest = 0
        """Most messages that one member sent in one second."""
        self.reached: Counter[str] = Counter()
        """Faults, and changes of views, by kind."""
        self.faults = MeshFaultInjector(self, self.reached)
        self.notes: Counter[str] = Counter()
        self._secrets: dict[str, bytes] = {}
        self._cache: OrderedDict[bytes, Statement] = OrderedDict()
        self._addresses: dict[str, str] = {}
        self._count_bytes = count_bytes
        cores = [self._new_core(number) for number in range(nodes)]
        records = {core.record.peer_id: core.record for core in cores}
        for core in cores:
            if formed:
                core.preload(records.values())
            node = self.add(core.record.peer_id, core.record.name, core)
            if not formed:
                self.give(node, Join((cores[0].record.addresses[0],)))

    # --- members -------------------------------------------------------------------------------------------------

    def join(self, through: Node[Membership]) -> Node[Membership]:
        """Add a member that joins through another one."""
        return self.join_at(through.core.record.addresses)

    def join_at(self, addresses: Iterable[str]) -> Node[Membership]:
        """Add a member that joins through these addresses. The address of member number n is `tcp:home-n:1`."""
        core = self._new_core(len(self.nodes))
        node = self.add(core.record.peer_id, core.record.name, core)
        self.give(node, Join(tuple(addresses)))
        return node

    def address_of(self, number: int) -> str:
        """Return the address of a member."""
        return f"tcp:home-{number}:1"

    def _new_core(self, number: int) -> Membership:
        peer = self.kernel.rng.randbytes(32).hex()
        self._secrets[peer] = self.kernel.rng.randbytes(16)
        address = self.address_of(number)
        self._addresses[address] = peer
        return self._make(peer, f"n{number}", address, 1)

    def _make(self, peer: str, name: str, address: str, generation: int) -> Membership:
        signer = StatementSigner(RUN, StubCrypto(self._secrets, peer), credential_of(peer))
        signer.cache = self._cache
        member = LocalMember(peer, name, 0, (address,) if address else (), state=MemberState.ACTIVE)
        rng = random.Random(self.kernel.rng.random())
        return Membership(member, signer, self.profile, rng, self.kernel.now, generation)

    def reborn(self, node: Node[Membership], *, memory: bool) -> Membership:
        """The next process of a member: with its incarnation from the disk, or with nothing but its key."""
        before = node.core
        generation = before.record.incarnation + 1 if memory else 1
        return self._make(node.peer, node.name, before.record.addresses[0], generation)

    def restart(self, node: Node[Membership], *, memory: bool) -> None:
        """Start a new process of the same identity. Without memory it joins through one address.

        That address is of a member that does not go for good, because a dead one cannot introduce others.
        """
        self.invariants.forget(node.peer)
        known = [node.core.records[peer].addresses[0] for peer in node.core.live[:3]]
        super().restart(node, memory=memory)
        lasting = [other for other in self.nodes.values() if other is not node and other.name not in self.faults.doomed]
        address = self.kernel.rng.choice(lasting).core.record.addresses[0]
        self.give(node, Join(tuple(known if memory and known else [address])))

    # --- effects -------------------------------------------------------------------------------------------------

    def perform(self, node: Node[Membership], effect: Any) -> None:
        """Carry messages, and check changes of views."""
        kind = type(effect)
        if kind is Send:
            target = self.nodes.get(effect.peer)
            self._sent(node, effect.message)
            if target is None:
                return
            if target.condition is Condition.UP or target.condition is Condition.PAUSED:
                self._carry(node, target, effect.message)
            else:
                self._unreachable(node, target)
        elif kind is Contact:
            self._contact(node, effect)
        elif kind is Changed:
            self.note_change(node, effect)
        elif isinstance(effect, RunEvent):
            self.notes[effect.kind] += 1
            self.say(node, effect)

    def _unreachable(self, node: Node[Membership], target: Node[Membership]) -> None:
        """The target is dead: its machine refuses the connection, or the connection times out."""
        if target.condition is Condition.CRASHED and self.network.blocked(node.peer, target.peer):
            return
        refused = target.condition is Condition.CRASHED
        after = 2 * self.network.quality.delay_s if refused else DIAL_S
        self.kernel.after(after, self.deliver, node, node.generation, Unreachable(target.peer, refused=refused))

    def _contact(self, node: Node[Membership], effect: Contact) -> None:
        self._sent(node, effect.message)
        target = self.nodes.get(self._addresses.get(effect.address, ""))
        if target is not None and target is not node:
            self._carry(node, target, effect.message)

    def _carry(self, node: Node[Membership], target: Node[Membership], message: Message) -> None:
        kernel = self.kernel
        peer = node.peer
        arrivals = self.network.arrivals(kernel.now, peer, target.peer)
        if arrivals:
            target.linked.add(peer)
            event = Received(peer, message)
            for at in arrivals:
                kernel.at(at, self.deliver, target, target.generation, event)

    def _sent(self, node: Node[Membership], message: Message) -> None:
        self.messages += 1
        if self._count_bytes:
            self.bytes += size_of(message)
        second = int(self.kernel.now)
        if node.second != second:
            node.second = second
            node.sent = 0
        node.sent += 1
        if node.sent > self.busiest:
            self.busiest = node.sent

    def process_gone(self, node: Node[Membership]) -> None:
        """Links to a crashed process break, unless a partition hides it."""
        linked = node.linked
        node.linked = set()
        for peer in sorted(linked):
            other = self.nodes[peer]
            if not self.network.blocked(node.peer, peer):
                delay = self.network.quality.delay_s
                self.kernel.after(delay, self.deliver, other, other.generation, LinkBroken(node.peer))

    def note_change(self, node: Node[Membership], change: Changed) -> None:
        """A member's view changed."""
        self.reached[change.what] += 1
        self.invariants.check_change(node, change)
        self.say(node, (change.what, node.core.records[change.peer].name))

    # --- the end -------------------------------------------------------------------------------------------------

    def settle(self, max_s: float) -> float:
        """Let time pass until all views are equal; returns how long it took. Raises Violation after `max_s` seconds."""
        began = self.now
        while why := self.invariants.disagreement():
            if self.now - began > max_s:
                raise self.violation(f"after {max_s:.0f} s without faults {why}")
            self.run(0.5)
        return self.now - began
