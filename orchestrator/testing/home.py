"""Simulates one participant's machine, called a *home*: its disk, and the process that currently runs on it.

A `VirtualWorld` has one home for each participant. Faults kill, pause and restart the process, while the home and its
disk stay. `start` runs the real `ParticipantRuntime` as such a process, on an event loop in virtual time.
"""

from __future__ import annotations

import asyncio
import enum
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from actors.faults.hook import FaultHook, FaultVictim, Lies
from actors.interface.clock import Clock
from actors.interface.spec import ParticipantSpec
from actors.messaging.receiver import Receiver
from actors.messaging.registry import build_registry
from actors.participant.event_log import EventLog
from actors.participant.extension import ParticipantCrypto
from actors.participant.head_decisions import HeadStore
from actors.participant.process_lifetime import CHECK_INTERVAL_S, ProcessLifetime
from actors.participant.runtime import Endpoint, ParticipantRuntime
from actors.shards.supervisor import MakeShards
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects
from actors.steps.shared.step_state import StepContext
from actors.transport.memory_transport import MemoryHub, MemoryTransport
from orchestrator.testing.kernel import Kernel
from orchestrator.testing.process_loop import ProcessKilledError, ProcessLoop
from orchestrator.testing.shards import SimulatedShards

EPOCH = 1_750_000_000.0
"""Unix time at the beginning of a world."""


class Condition(enum.Enum):
    """The state of a simulated process and of its machine."""

    UP = "up"
    PAUSED = "paused"
    CRASHED = "crashed"
    """The process is dead; its machine refuses connections."""
    MACHINE_CRASHED = "machine crashed"
    """The machine is dead, too, and does not answer."""


DOWN = (Condition.CRASHED, Condition.MACHINE_CRASHED)


@dataclass
class Home:
    """A machine and its disk, which outlive processes. The current process is `runtime`, which runs in `loop`.

    Most fields from `dies_after` on inject faults for Tessera's own tests, whose worlds extend `VirtualWorld`.
    """

    peer: str
    spec: ParticipantSpec
    folder: Path
    condition: Condition = Condition.CRASHED
    since: float = 0.0
    """When its condition last changed."""
    clock_off_s: float = 0.0
    """Error of the machine's clock."""
    lost_generations: set[int] = field(default_factory=set)
    """Generations of the participant whose votes were lost with the disk."""
    gone: bool = False
    """Whether it never starts again: its process left, ended with the run, or was killed for good."""
    head: HeadStore | None = None
    """The store on Ray's head node that its process can reach, in a run whose driver supervises the participants."""
    loop: ProcessLoop | None = None
    runtime: ParticipantRuntime | None = None
    transport: MemoryTransport | None = None
    shards: SimulatedShards | None = None
    dies_after: int = 0
    """The process dies after this many effects of one event, if the event has more; 0: it does not."""
    dies_then: Callable[[], None] | None = None
    """Called after the death that `dies_after` causes."""
    event: int = -1
    """Number of the world's event that had the last effect."""
    done: int = 0
    """Effects of that event so far."""
    errors: list[str] = field(default_factory=list)
    """Exceptions that its process did not catch."""
    skips: Callable[[effects.Effect], bool] = lambda effect: False
    """Whether an effect is not carried out, such as a message that gets lost."""
    changes: Callable[[effects.Effect], effects.Effect] = lambda effect: effect
    """Returns what is carried out in place of an effect."""
    liar: Lies | None = None
    """Tells the scheduled lies of its current process."""
    bug: Lies | None = None
    """Changes the messages of all its processes. Whatever that costs this machine breaks no invariant."""

    @property
    def name(self) -> str:
        """Name of the participant."""
        return self.spec.name

    @property
    def up(self) -> bool:
        """Whether its process runs."""
        return self.condition is Condition.UP

    def inside(self, call: Callable[..., object], *args: object) -> None:
        """Schedule a call in the current process."""
        assert self.loop is not None
        self.loop.call_soon(call, *args)

    @property
    def participant(self) -> StepProtocol | None:
        """The step protocol of the current process, once the run has begun there."""
        return self.runtime.protocol if self.runtime is not None else None


def start(
    home: Home,
    kernel: Kernel,
    hub: MemoryHub,
    crypto: ParticipantCrypto,
    first: tuple[str, ...],
    make_shards: MakeShards,
    make_faults: Callable[[ParticipantSpec, FaultVictim], FaultHook],
    ended: Callable[[Home], None],
) -> None:
    """Start a process of a home. It runs until it is killed or its run is over.

    Args:
        home: the machine.
        kernel: the world's clock.
        hub: the network.
        crypto: signs for this participant.
        first: addresses through which it joins the mesh.
        make_shards: makes its shards.
        make_faults: makes the hook that sees its effects.
        ended: called when the process ends by itself.
    """
    loop = home.loop = ProcessLoop(kernel, home.name)  # type: ignore[abstract]  # sockets and threads are not needed
    home.errors = loop.errors
    clock = Clock(loop.time, lambda: EPOCH + kernel.now + home.clock_off_s)
    rng = random.Random(kernel.rng.getrandbits(64))
    home.condition = Condition.UP
    home.since = kernel.now
    home.gone = False
    home.liar = home.bug

    async def live() -> None:
        event_log = EventLog(home.spec.name, clock)
        receiver = Receiver(event_log.add)
        transport = home.transport = MemoryTransport(
            home.peer, hub, build_registry(home.spec), receiver, receiver.gossip
        )
        endpoint = Endpoint(transport, receiver, await transport.listen("", 0))
        runtime = home.runtime = ParticipantRuntime(
            home.spec, endpoint, crypto, event_log, make_shards, clock, rng, make_faults, head=home.head
        )
        runtime.start(first)
        lifetime = ProcessLifetime(loop.time())
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            if lifetime.is_over(runtime, loop.time()):
                break
        await runtime.close()
        ended(home)

    loop.start(live())


class SimulatedFaults(FaultHook):
    """Shows every effect to the world, which can kill the process between two effects.

    Args:
        home: whose process it watches.
        seen: called with each effect; may kill the process.
    """

    def __init__(self, home: Home, seen: Callable[[Home, effects.Effect], None]) -> None:
        self._home = home
        self._seen = seen

    def before(self, effect: effects.Effect, step: int, *, leads: bool) -> None:
        """Show an effect. Raises ProcessKilledError if the process dies here."""
        self._seen(self._home, effect)
        if self._home.loop is not None and self._home.loop.dead:
            raise ProcessKilledError(self._home.name)

    def instead(self, effect: effects.Effect, context: StepContext) -> Sequence[effects.Effect]:
        """Return the effect, unless the home skips it or lies."""
        home = self._home
        if home.skips(effect):
            return ()
        effect = home.changes(effect)
        return (effect,) if home.liar is None else home.liar.instead(effect, context)
