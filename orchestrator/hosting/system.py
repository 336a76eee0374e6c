"""All that a club's commands need of the machine that they run on, but for its files.

The commands and the Python API use `tessera.club_system.ThisMachine`. The simulation hands in a subclass whose time is
virtual, whose calls stay in one process, and whose threads take turns.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Protocol

from rich.console import Console

from actors.interface.config import MeshConfig
from checkpoint.sealing.charter import Charter
from orchestrator.config.run_config import RunConfig
from orchestrator.doctor.command import check_before_hosting, check_before_joining
from orchestrator.doctor.greeting import Greeter, greet_all
from orchestrator.doctor.path import measure_speed
from orchestrator.hosting.folder.clock import CLOCK, Clock
from orchestrator.hosting.folder.host_record import Training
from orchestrator.hosting.life.driver import repeating
from orchestrator.hosting.life.events import RunEnded
from orchestrator.hosting.network.asking import NETWORK, Network
from orchestrator.hosting.network.lobby import LobbyPort
from orchestrator.hosting.network.port import opened_port
from orchestrator.joining.background import STARTED_AGAIN
from orchestrator.joining.ticket_config import advertised, joining_config
from orchestrator.planning.offers import Offer, own_offer
from orchestrator.run.participants.tickets import Ticket
from orchestrator.telemetry.lobby import LobbyDisplay


class Run(Protocol):
    """This machine's part in one run, from the start of its participant to its end."""

    @property
    def steps(self) -> int:
        """How many it has seen committed. Any thread may ask."""

    def stop(self) -> None:
        """Let the participant save its state and end. Any thread may call it."""

    def until_ended(self, config: RunConfig) -> RunEnded:
        """Start the participant, and wait for its end. Raises ValueError, OSError."""


class System:
    """A real machine, up to the start of a participant. Its methods raise ValueError and OSError."""

    clock: Clock = CLOCK
    network: Network = NETWORK

    @property
    def is_restarted(self) -> bool:
        """Whether the command has started itself again, so that no person has just typed it."""
        return STARTED_AGAIN in os.environ

    def repeating(self, work: Callable[[], object], every_s: float, name: str) -> AbstractContextManager[None]:
        """Do some work again and again beside the block."""
        return repeating(work, every_s, name)

    # The host

    def opened_port(
        self, training: Training, mesh: MeshConfig, say: Callable[[str], None]
    ) -> AbstractContextManager[tuple[str, ...]]:
        """Keep the host's port reachable while the block lasts, and yield its addresses."""
        return opened_port(training, mesh, say)

    def lobby(self, training: Training, host: str, signed: bytes, charters: Sequence[Charter]) -> LobbyPort:
        """Return the lobby, which listens once it is entered."""
        return LobbyPort(training, host, signed, charters, self.clock)

    def lobby_display(self, config: RunConfig, console: Console) -> AbstractContextManager[Any]:
        """Return what shows the host who has come: a `LobbyDisplay`."""
        return LobbyDisplay(config.telemetry, console)

    # This machine

    def check_machine(self, config: RunConfig, console: Console, *, is_guest: bool) -> None:
        """Raise ConfigError if it could not take part."""
        (check_before_joining if is_guest else check_before_hosting)(config, console)

    def offer(self, config: RunConfig, name: str) -> Offer:
        """Measure what it can hold and compute."""
        return own_offer(config, name)

    # A guest

    def ticket_config(self, ticket: Ticket, folder: Path, settings: Sequence[str]) -> RunConfig:
        """Return the config of the guest's participant, with a port that is free now."""
        return joining_config(ticket, folder, settings)

    def uplink_mbps(self, greeter: Greeter, address: str) -> float:
        """Measure the guest's uplink to a member; 0 if that fails."""
        speed = measure_speed(greeter, [address])
        return speed.up_mbps if speed else 0.0

    def why_unreachable(self, greeter: Greeter, address: str) -> str:
        """Return what is wrong at an address, or an empty text if a member answers there."""
        (found,) = greet_all(greeter, [address])
        return found.text if found.remedy else ""

    def advertised(
        self, config: RunConfig, settings: Sequence[str], greeter: Greeter, accepting: Sequence[str], console: Console
    ) -> AbstractContextManager[RunConfig]:
        """Yield the guest's config with the address at which the `accepting` members reach it, if there is one."""
        return advertised(config, settings, greeter, accepting, console)


class CommandSystem(System, ABC):
    """A machine that also runs participants. `runner.take_part` needs one."""

    @abstractmethod
    def command(self, folder: Path, config: RunConfig, console: Console) -> AbstractContextManager[object]:
        """Catch signals and serve the member's page while the block lasts."""

    @abstractmethod
    def run(self, kind: str, config: RunConfig, console: Console) -> Run:
        """Return the run of `tessera host` or `tessera join`, which `kind` names. It does not start yet."""

    @abstractmethod
    def ended(self, folder: Path, end: RunEnded, console: Console, *, restarts: bool) -> int:
        """Return the command's exit code, or start it again: for the club's next run, or after a pause."""

    @abstractmethod
    def check_block(self, config: RunConfig, folder: Path, allowed: str, console: Console) -> None:
        """Raise ConfigError unless a guest lets the run use the custom block that its model names, if any."""


SYSTEM = System()
