"""Run events of the end: the run is complete, has failed or was stopped, or goes on without this participant."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from actors.run_events.base import RunEvent, Severity


@dataclass(frozen=True)
class RunFinished(RunEvent):
    """The last step is committed, and this participant knows it."""

    kind: ClassVar[str] = "finished"
    participant: str

    @property
    def sentence(self) -> str:
        """Name the participant."""
        return f"{self.participant} has completed the run"


@dataclass(frozen=True)
class RunFailed(RunEvent):
    """The run cannot continue."""

    kind: ClassVar[str] = "failed"
    reason: str
    damaged_checkpoint: tuple[int, int] | None = None
    """Timeline and commit of the checkpoint that the run cannot begin with because it is damaged."""

    @property
    def sentence(self) -> str:
        """Give the reason."""
        return self.reason


@dataclass(frozen=True)
class RunStopping(RunEvent):
    """A user has asked the run to end, and it writes a checkpoint first."""

    kind: ClassVar[str] = "stopping"
    severity: ClassVar[Severity] = Severity.INFO
    reason: str

    @property
    def sentence(self) -> str:
        """Give the reason."""
        return f"the run writes a last checkpoint, and ends: {self.reason}"


@dataclass(frozen=True)
class RunStopped(RunEvent):
    """A user has ended the run."""

    kind: ClassVar[str] = "stopped"
    reason: str

    @property
    def sentence(self) -> str:
        """Give the reason."""
        return self.reason


@dataclass(frozen=True)
class ParticipantLeft(RunEvent):
    """This participant has left the run, which continues."""

    kind: ClassVar[str] = "left"
    reason: str

    @property
    def sentence(self) -> str:
        """Give the reason."""
        return self.reason
