"""The machine that a club's commands are handed in the simulation: virtual time, calls in memory, threads in turns."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

from rich.console import Console

from actors.interface.config import MeshConfig
from actors.transport.security.identity import Identity
from checkpoint.sealing.format.charter import Charter
from orchestrator.club.folder.host_record import Training
from orchestrator.club.network.asking import Network, Result
from orchestrator.club.network.lobby import LobbyPort
from orchestrator.club.switching.job_nodes import Node
from orchestrator.club.system import CommandSystem
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.offers import Offer
from orchestrator.run.doctor.greeting import Greeter
from orchestrator.run.ending.errors import EXIT_CODES
from orchestrator.run.local.shared_home import Place
from orchestrator.tickets.joining.clock import Clock
from orchestrator.tickets.joining.role import RunEnded
from orchestrator.tickets.joining.system import Run
from orchestrator.tickets.joining.ticket_config import joining_config
from orchestrator.tickets.ticket import Ticket
from sharding.local_config import LocalConfig
from tests.worlds.life.driver import SimulatedRun
from tests.worlds.life.machine import Machine
from tests.worlds.life.machine_world import MachineWorld
from tests.worlds.life.program import Program, in_background, sleep


class StartsAgain(BaseException):
    """A command replaces its process by a new one."""


class MemoryLobby(LobbyPort):
    """The host's lobby without its socket and its thread."""

    def __init__(self, machine: Machine, *given: Any) -> None:
        super().__init__(*given)
        self._machine = machine
        self._loop.close()

    def __enter__(self) -> Self:
        self._machine.lobby = self
        return self

    def __exit__(self, *error: object) -> None:
        self._machine.lobby = None


@dataclass(frozen=True)
class VirtualClock(Clock):
    """That of the program which asks. Monotonic clocks of different machines have nothing in common."""

    world: MachineWorld

    def monotonic(self) -> float:
        """Return the world's time, from another origin on each machine."""
        return self.world.now + self.world.current.clock_off_s

    def wall(self) -> float:
        """Return the Unix time on this machine."""
        return self.world.wall()

    def sleep(self, seconds: float) -> None:
        """Let the world go on."""
        sleep(seconds)


@dataclass(frozen=True)
class MemoryNetwork(Network):
    """Each call is answered at once."""

    world: MachineWorld

    def exchange(self, greeter: Greeter, address: str, request: bytes) -> tuple[str, bytes]:
        """See `MachineWorld.exchange`."""
        return self.world.exchange(greeter, address, request)

    def exchange_at_relay(self, identity: Identity, relay: str, letter: bytes) -> dict[str, bytes]:
        """Raise OSError unless the world has that relay."""
        if relay not in self.world.hub.relays:
            raise ConnectionRefusedError(relay)
        return self.world.held_mail.exchange(identity.peer_id, letter)

    def at_each(self, addresses: Sequence[str], call: Callable[[str], Result]) -> Iterator[Result]:
        """Make all calls, one after the other."""
        return iter([call(one) for one in addresses])


class SimulatedSystem(CommandSystem):
    """Serves the program that calls it; see `CommandSystem` for its methods."""

    def __init__(self, world: MachineWorld) -> None:
        self._world = world
        self.clock = VirtualClock(world)
        self.network = MemoryNetwork(world)

    @property
    def is_restarted(self) -> bool:
        return Program.current().is_restarted

    @property
    def place(self) -> Place:
        machine = self._world.current
        return machine.job or Place(machine.name)

    def on_changes(self, folders: Iterable[Path], work: Callable[[], object]) -> Callable[[], object]:
        return work  # the times of files are real, so a seed would not replay

    def repeating(self, work: Callable[[], object], every_s: float, name: str) -> AbstractContextManager[None]:
        return in_background(work)

    @contextmanager
    def opened_port(
        self, training: Training, mesh: MeshConfig, say: Callable[[str], None]
    ) -> Iterator[tuple[str, ...]]:
        self._world.current.has_open_port = not training.is_relayed
        yield (self.fixed_address(training),)

    def fixed_address(self, training: Training) -> str:
        own = self._world.address_of(training.identity().peer_id)
        return training.address if training.is_relayed else own

    def lobby(self, training: Training, host: str, signed: bytes, charters: Sequence[Charter]) -> LobbyPort:
        # Guests call it from their own programs, so it cannot ask the world whose turn it is.
        clock = SimpleNamespace(monotonic=lambda: self._world.now)
        self._world.current.relays = training.relays
        return MemoryLobby(self._world.current, training, host, signed, charters, clock)

    @contextmanager
    def meeting_port(self, folder: Path, relays: Sequence[str]) -> Iterator[None]:
        machine = self._world.current
        self._world.address_of(Identity.load_or_create(folder / folder.name).peer_id)
        machine.meets_since = self._world.now
        machine.relays = tuple(relays)
        try:
            yield
        finally:
            machine.meets_since = None

    def job_nodes(self, local: LocalConfig) -> Sequence[Node]:
        machine = self._world.current
        return [Node(f"{machine.name} {number}") for number in range(machine.nodes)]

    @property
    def is_further_node(self) -> bool:
        return "-" in self._world.current.name

    @property
    def is_interrupted(self) -> bool:
        return Program.current().is_interrupted

    @property
    def job_ends_at(self) -> float:
        return self._world.wall() + self._world.current.job_ends_at - self._world.now

    def lobby_display(self, config: RunConfig, console: Console) -> AbstractContextManager[Any]:
        return nullcontext(SimpleNamespace(port=0, show=lambda view: None))

    def check_machine(self, config: RunConfig, console: Console, *, is_guest: bool) -> None:
        """Every machine of the world can take part."""

    def offer(self, config: RunConfig, name: str) -> Offer:
        return Offer(name, name, "cpu", 8 << 30, 1e11, 20.0)

    def ticket_config(self, ticket: Ticket, folder: Path, settings: Sequence[str]) -> RunConfig:
        return joining_config(ticket, folder, settings, listen="memory:1")

    def uplink_mbps(self, greeter: Greeter, address: str) -> float:
        return 0.0

    def why_unreachable(self, greeter: Greeter, address: str) -> str:
        return "nobody answers"

    def advertised(
        self, config: RunConfig, settings: Sequence[str], greeter: Greeter, accepting: Sequence[str], console: Console
    ) -> AbstractContextManager[RunConfig]:
        return nullcontext(config)

    def command(self, folder: Path, config: RunConfig, console: Console) -> AbstractContextManager[object]:
        return nullcontext()

    def run(self, kind: str, config: RunConfig, console: Console) -> Run:
        return SimulatedRun(self._world)

    def ended(self, folder: Path, end: RunEnded, console: Console, *, restarts: bool) -> int:
        if restarts:
            raise StartsAgain
        return EXIT_CODES[end.outcome]

    def check_block(self, config: RunConfig, folder: Path, allowed: str, console: Console) -> None:
        """The world's model has no own block."""
