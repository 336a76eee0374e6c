"""All that the runner and its roles need of the machine that they run on, but for its files.

The commands use `ProcessSystem`. A simulation hands in a subclass whose time is virtual, whose
calls stay in one process, and whose threads take turns.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from rich.console import Console

from actors.interface.config import MeshConfig
from checkpoint.storage.folder_watch import FolderWatch
from orchestrator.config.run_config import RunConfig
from orchestrator.run.doctor.checkup import check_before_hosting, check_before_joining, show_connection
from orchestrator.run.doctor.greeting import Greeter, check_reachable
from orchestrator.run.local.shared_home import Place
from orchestrator.tickets.joining.background import AS_SERVICE, STARTED_AGAIN
from orchestrator.tickets.joining.clock import CLOCK, Clock, repeating
from orchestrator.tickets.joining.role import RunEnded
from orchestrator.tickets.joining.ticket_config import advertised, greeter, joining_config, known_addresses
from orchestrator.tickets.ticket import Ticket


class Run(Protocol):
    """This machine's part in one run, from the start of its participant to its end."""

    @property
    def steps(self) -> int:
        """The number of steps that it has seen committed. Any thread may ask."""

    def stop(self) -> None:
        """Let the participant save its state and end. Any thread may call it."""

    def until_ended(self, config: RunConfig) -> RunEnded:
        """Start the participant, and wait for its end. Raises ValueError, OSError."""


class JoiningSystem:
    """A real machine, up to the start of a participant. Its methods raise ValueError and OSError."""

    clock: Clock = CLOCK

    @property
    def is_restarted(self) -> bool:
        """Whether the command has started itself again, so that no person has just typed it."""
        return STARTED_AGAIN in os.environ

    @property
    def is_service(self) -> bool:
        """Whether systemd or launchd has started the command."""
        return AS_SERVICE in os.environ

    @property
    def place(self) -> Place:
        """The machine, and the scheduler's job in which the command runs, if any."""
        return Place.here()

    def repeating(self, work: Callable[[], object], every_s: float, name: str) -> AbstractContextManager[None]:
        """Do some work again and again beside the block."""
        return repeating(work, every_s, name)

    def on_changes(self, folders: Iterable[Path], work: Callable[[], object]) -> Callable[[], object]:
        """Return a function for `repeating` that does the work only now and then while the folders are quiet."""
        watch = FolderWatch(folders)

        def work_if_due() -> None:
            if watch.is_due():
                work()

        return work_if_due

    def check_machine(self, config: RunConfig, console: Console, *, is_guest: bool) -> None:
        """Raise ConfigError if it could not take part."""
        (check_before_joining if is_guest else check_before_hosting)(config, console)

    def ticket_config(self, ticket: Ticket, folder: Path, settings: Sequence[str]) -> RunConfig:
        """Return the config of the guest's participant, with a port that is free now."""
        return joining_config(ticket, folder, settings)

    def accepting(self, ticket: Ticket, folder: Path, mesh: MeshConfig) -> list[str]:
        """Return the addresses of the participants that accept a ticket. Raises ConfigError, with reasons, for none."""
        return check_reachable(greeter(ticket, folder), known_addresses(ticket, folder, mesh))

    def show_connection(self, greeter: Greeter, accepting: Sequence[str], console: Console) -> None:
        """Measure and print the rates to these participants, and what is wrong with the path."""
        show_connection(greeter, accepting, console)

    def advertised(
        self, config: RunConfig, settings: Sequence[str], greeter: Greeter, accepting: Sequence[str], console: Console
    ) -> AbstractContextManager[RunConfig]:
        """Yield the guest's config with the address at which the `accepting` members reach it, if there is one."""
        return advertised(config, settings, greeter, accepting, console)


class RunningSystem(JoiningSystem, ABC):
    """A machine that also runs participants. `runner.take_part` needs one."""

    @abstractmethod
    def command(self, folder: Path, config: RunConfig, console: Console) -> AbstractContextManager[object]:
        """Catch signals while the block lasts. In a club, also serve the member's page."""

    @abstractmethod
    def run(self, kind: str, config: RunConfig, console: Console) -> Run:
        """Return the run of `tessera host` or `tessera join`, which `kind` names. It does not start yet."""

    @abstractmethod
    def ended(self, folder: Path, end: RunEnded, console: Console, *, restarts: bool) -> int:
        """Return the command's exit code, or start it again: for the next run, or after a pause."""

    @abstractmethod
    def check_block(self, config: RunConfig, folder: Path, allowed: str, console: Console) -> None:
        """Raise ConfigError unless a guest lets the run use the custom parts that it names, if any."""
