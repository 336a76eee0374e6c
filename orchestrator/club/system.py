"""All that a club's commands need of the machine that they run on, but for its files.

The commands and the Python API use `this_machine.ThisMachine`. The simulation hands in a subclass whose time is
virtual, whose calls stay in one process, and whose threads take turns.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from pathlib import Path
from typing import Any

from rich.console import Console

from actors.interface.config import MeshConfig
from actors.shards.memory_fit import FreeMemory, free_memory
from actors.transport.connections.address import join_address, split_optional_port
from checkpoint.sealing.format.charter import Charter
from orchestrator.club.folder.host_record import Training
from orchestrator.club.formats.versions import DraftedRun
from orchestrator.club.lobby_display import LobbyDisplay
from orchestrator.club.network.asking import NETWORK, Network
from orchestrator.club.network.lobby import LobbyPort
from orchestrator.club.network.meeting import MeetingPort
from orchestrator.club.network.port import opened_port
from orchestrator.club.switching.job_nodes import Node, checked_nodes
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.offers import Offer, own_offer
from orchestrator.run.doctor.greeting import Greeter, greet_all
from orchestrator.run.doctor.path import measure_speed
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.slurm.job import node_number
from orchestrator.slurm.time_limit import TimeLimit
from orchestrator.tickets.joining.system import JoiningSystem, RunningSystem
from sharding.local_config import LocalConfig


class System(JoiningSystem):
    """A real machine in a club, up to the start of a participant. Its methods raise ValueError and OSError."""

    network: Network = NETWORK

    # The host

    def opened_port(
        self, training: Training, mesh: MeshConfig, say: Callable[[str], None]
    ) -> AbstractContextManager[tuple[str, ...]]:
        """Keep the host's port reachable while the block lasts, and yield its addresses."""
        return opened_port(training, mesh, say)

    def fixed_address(self, training: Training) -> str:
        """Return the address that the host's person has named, without opening a port."""
        host, port = split_optional_port(training.address)
        return join_address(host, port or training.port)

    def lobby(self, training: Training, host: str, signed: bytes, charters: Sequence[Charter]) -> LobbyPort:
        """Return the lobby, which listens once it is entered."""
        return LobbyPort(training, host, signed, charters, self.clock)

    def lobby_display(self, config: RunConfig, console: Console) -> AbstractContextManager[Any]:
        """Return what shows the host who has come: a `LobbyDisplay`."""
        return LobbyDisplay(config.telemetry, console)

    # This machine

    def gathering_for(self, run: DraftedRun | None) -> None:
        """Hear for which run the host gathers people now, if any."""

    def offer(self, config: RunConfig, name: str) -> Offer:
        """Measure what it can hold and compute."""
        return own_offer(config, name)

    def free_memory(self) -> FreeMemory:
        """Return what its cards have free, which takes no time."""
        return free_memory()

    # A lab with several cuts

    def meeting_port(self, folder: Path, relays: Sequence[str]) -> AbstractContextManager[object]:
        """Return what answers the other labs at the relays, once it is entered."""
        return MeetingPort(folder, relays)

    def job_nodes(self, local: LocalConfig) -> Sequence[Node]:
        """Return the nodes of the lab's job; see `checked_nodes`."""
        return checked_nodes(local)

    @property
    def is_further_node(self) -> bool:
        """Whether the command runs on another node of a job than the first."""
        return node_number() > 0

    @property
    def is_interrupted(self) -> bool:
        """Whether a signal has asked the command to end."""
        return INTERRUPTED.is_set()

    @property
    def job_ends_at(self) -> float:
        """The Unix time of the job's limit; infinite if the scheduler does not say it."""
        return self._time_limit.ends_at(self.clock.wall())

    @cached_property
    def _time_limit(self) -> TimeLimit:
        return TimeLimit()

    # A guest

    def is_voting(self, name: str) -> bool:
        """Whether a member is known to be present in this machine's run, which is neither starting nor paused."""
        return False

    def uplink_mbps(self, greeter: Greeter, address: str) -> float:
        """Measure the guest's uplink to a member; 0 if that fails."""
        speed = measure_speed(greeter, [address])
        return speed.up_mbps if speed else 0.0

    def why_unreachable(self, greeter: Greeter, address: str) -> str:
        """Return what is wrong at an address, or an empty text if a member answers there."""
        (found,) = greet_all(greeter, [address])
        return found.text if found.remedy else ""


class CommandSystem(System, RunningSystem):
    """A machine in a club that also runs participants. `runner.host` and `runner.join` need one."""


SYSTEM = System()
