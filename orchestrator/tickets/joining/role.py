"""What the runner asks of a host, a club's guest, a ticket holder and a contributor."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Protocol

from orchestrator.config.run_config import RunConfig


@dataclass(frozen=True)
class RunEnded:
    """The participant's run has ended on this machine."""

    outcome: str
    """`finished`, `stopped` or `failed`."""
    is_interrupted: bool = False
    """Whether the machine's person, or its shutdown, has ended the command."""
    damaged: str = ""
    """The folder of the checkpoint for lack of which the run has failed."""
    failure: str = ""
    """Why a guest's run has failed before it has committed any step."""
    is_handed_over: bool = False
    """Whether another lab has ended the run, so that the training can go on with another cut."""


class NothingToDoError(Exception):
    """The training has finished, or goes on without this machine for good. The message is a sentence for people."""


class StartOverError(Exception):
    """A role cannot go on in this process. The runner starts the command again, which finds out anew what to do."""


class Role(Protocol):
    """One kind of participant. The runner makes it once the folder is locked, and calls its methods in this order."""

    def site(self) -> AbstractContextManager[RunConfig]:
        """Wait until a run can start, and yield its config."""

    def watching(self, stop: Callable[[], None], steps: Callable[[], int]) -> AbstractContextManager[None]:
        """Do the role's duties beside the block, and call `stop` if the others turn out to be in another run."""

    def ended(self, end: RunEnded) -> bool:
        """Store how the run has ended, and return whether the command has to start again."""


class CheckedRole(Role, Protocol):
    """A role that can find out at once whether it will be accepted, while its person still looks at the terminal."""

    def check(self) -> None:
        """Raise ConfigError if the run would not accept this machine."""
