"""Nodes in virtual time, each with a pure core; crashes, restarts and pauses of their processes.

A world knows no protocol: a subclass carries out the effects of its cores. A core is any object with
`handle(now, event) -> effects` and `next_deadline()`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from orchestrator.testing.home import DOWN, Condition
from orchestrator.testing.kernel import Kernel
from orchestrator.testing.network import Network, Quality
from tests.worlds.trace import Trace, Violation

_MAX_SAME_TIME = 1000
"""A core that wants to be woken more often than this at the same time is stuck."""
_MAX_BACKLOG = 100_000


class Core(Protocol):
    """A pure state machine."""

    def handle(self, now: float, event: Any) -> Sequence[Any]:
        """Take an event; return effects."""

    def next_deadline(self) -> float | None:
        """When it wants to be woken at the latest; None for never."""


class Node[CoreT: Core]:
    """One process in the world."""

    __slots__ = (
        "armed",
        "backlog",
        "condition",
        "core",
        "dies_after",
        "dies_then",
        "generation",
        "linked",
        "name",
        "peer",
        "second",
        "sent",
        "slow_s",
        "spins",
        "stalled_s",
        "woken_at",
    )

    def __init__(self, peer: str, name: str, core: CoreT) -> None:
        self.peer = peer
        self.name = name
        self.core = core
        self.condition = Condition.UP
        self.dies_after = 0
        """The process dies after this many effects of one event, if the event has more; 0: it does not."""
        self.dies_then: Callable[[], None] = _nothing
        """Called after that death."""
        self.generation = 0
        """Number of the process: events for an earlier one do not reach a later one."""
        self.armed = math.inf
        self.backlog: list[Any] = []
        self.linked: set[str] = set()
        """Peers that have an open link to this process."""
        self.second = self.sent = 0
        """Messages sent in this second of the world."""
        self.slow_s = 0.0
        """Delay before it handles an event."""
        self.stalled_s = 0.0
        """How long its process was paused, until its next tick reports it."""
        self.woken_at = -math.inf
        self.spins = 0
        """How often it was already woken at this time."""


def _nothing() -> None:
    """The default for `dies_then`."""


class World[CoreT: Core]:
    """Drives cores.

    Args:
        seed: replays everything.
        quality: of the network.
        tick: makes the event that wakes a core; its argument is how long the process was paused, in seconds.
        trace: records what happens.
    """

    def __init__(self, seed: int, quality: Quality, tick: Callable[[float], Any], trace: Trace | None = None) -> None:
        self.seed = seed
        self.kernel = Kernel(seed)
        self.network = Network(self.kernel.rng, quality, self.kernel)
        self.nodes: dict[str, Node[CoreT]] = {}
        self.trace = trace
        self._tick = tick

    # --- for subclasses ------------------------------------------------------------------------------------------

    def perform(self, node: Node[CoreT], effect: Any) -> None:
        """Carry out an effect of a node's core."""
        raise NotImplementedError

    def reborn(self, node: Node[CoreT], *, memory: bool) -> CoreT:
        """A core for the next process of a node."""
        raise NotImplementedError

    def process_gone(self, node: Node[CoreT]) -> None:
        """A process crashed: its links break."""

    # --- time ----------------------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        """Seconds since the beginning."""
        return self.kernel.now

    def run(self, seconds: float) -> None:
        """Let time pass."""
        self.kernel.run(self.kernel.now + seconds)

    def add(self, peer: str, name: str, core: CoreT) -> Node[CoreT]:
        """A new node."""
        node = self.nodes[peer] = Node(peer, name, core)
        self.arm(node)
        return node

    def give(self, node: Node[CoreT], event: Any) -> None:
        """Let a node's core handle an event now, before all that waits."""
        generation = node.generation
        for done, effect in enumerate(node.core.handle(self.kernel.now, event)):
            if node.dies_after and done >= node.dies_after:
                self.crash(node)
                node.dies_then()
            if node.generation != generation:
                return
            self.perform(node, effect)
        self.arm(node)

    def arm(self, node: Node[CoreT]) -> None:
        """Schedule a node's next wake-up. Each node has one, which moves only if it would come too late."""
        due = node.core.next_deadline()
        if due is not None and due < node.armed:
            node.armed = due
            self.kernel.at(due, self._wake, node, node.generation, due)

    def _wake(self, node: Node[CoreT], generation: int, armed: float) -> None:
        if node.generation != generation or node.armed != armed:
            return
        node.armed = math.inf
        if node.condition is not Condition.UP:
            return
        due = node.core.next_deadline()
        if due is None or due > self.kernel.now:
            self.arm(node)
            return
        node.spins = node.spins + 1 if node.woken_at == self.kernel.now else 0
        node.woken_at = self.kernel.now
        if node.spins > _MAX_SAME_TIME:
            raise self.violation(f"{node.name} wants to be woken at {due:.3f} again and again")
        self.give(node, self._next_tick(node))

    def _next_tick(self, node: Node[CoreT]) -> Any:
        stalled_s = node.stalled_s
        node.stalled_s = 0.0
        return self._tick(stalled_s)

    def deliver(self, node: Node[CoreT], generation: int, event: Any) -> None:
        """An event reaches a node, unless the process that it was meant for is dead."""
        if node.generation != generation:
            return
        if node.condition is Condition.UP:
            if node.slow_s:
                self.kernel.after(node.slow_s, self._late, node, generation, event)
            else:
                self.give(node, event)
        elif node.condition is Condition.PAUSED and len(node.backlog) < _MAX_BACKLOG:
            node.backlog.append(event)

    def _late(self, node: Node[CoreT], generation: int, event: Any) -> None:
        if node.generation == generation and node.condition is Condition.UP:
            self.give(node, event)

    # --- faults --------------------------------------------------------------------------------------------------

    def pause(self, node: Node[CoreT], seconds: float) -> None:
        """Stop a process and resume it later, as SIGSTOP and SIGCONT do."""
        if node.condition is Condition.UP:
            node.stalled_s = seconds
            node.condition = Condition.PAUSED
            self.say(node, ("pause", f"{seconds:.2f}"))
            self.kernel.after(seconds, self._resume, node, node.generation)

    def _resume(self, node: Node[CoreT], generation: int) -> None:
        """Timers or messages come first: both happen in a real event loop."""
        if node.generation != generation or node.condition is not Condition.PAUSED:
            return
        node.condition = Condition.UP
        self.say(node, ("resume",))
        backlog = node.backlog
        node.backlog = []
        node.armed = math.inf
        if self.kernel.rng.random() < 0.5:
            self.give(node, self._next_tick(node))
        for event in backlog:
            self.give(node, event)
        self.arm(node)

    def crash(self, node: Node[CoreT], *, machine: bool = False) -> None:
        """Kill a process, or its whole machine."""
        if node.condition in DOWN:
            return
        node.condition = Condition.MACHINE_CRASHED if machine else Condition.CRASHED
        node.generation += 1
        node.dies_after = 0
        node.backlog.clear()
        self.network.drop_transfers(node.peer)
        node.armed = math.inf
        self.say(node, ("machine crash" if machine else "crash",))
        if not machine:
            self.process_gone(node)

    def crash_between(self, node: Node[CoreT], effects: int, then: Callable[[], None]) -> None:
        """Kill a process after this many effects of the next event that has more of them; then call `then`."""
        node.dies_after = effects
        node.dies_then = then

    def restart(self, node: Node[CoreT], *, memory: bool) -> None:
        """Start a new process of the same identity."""
        if node.condition in DOWN:
            node.condition = Condition.UP
            node.core = self.reborn(node, memory=memory)
            self.say(node, ("restart", "with memory" if memory else "without memory"))
            self.arm(node)

    # --- reading -------------------------------------------------------------------------------------------------

    def named(self, name: str) -> Node[CoreT]:
        """The node of that name."""
        return next(node for node in self.nodes.values() if node.name == name)

    def up(self) -> list[Node[CoreT]]:
        """Nodes whose process runs."""
        return [node for node in self.nodes.values() if node.condition is Condition.UP]

    def say(self, node: Node[CoreT], what: Any) -> None:
        """Add a line to the trace."""
        if self.trace is not None:
            self.trace.add(self.kernel.now, node.name, what)

    def violation(self, what: str) -> Violation:
        """The exception for a broken invariant, with the seed and the trace."""
        return Violation(self.seed, what, self.trace or Trace())
