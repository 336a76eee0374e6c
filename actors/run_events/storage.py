"""Run events of a participant's own disk. None of them ends the training."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import ClassVar

from actors.run_events.base import RunEvent, Severity
from checkpoint.compat.moved import moved_name


@dataclass(frozen=True)
class SnapshotNotSaved(RunEvent):
    """A snapshot of the stage's state could not be written."""

    kind: ClassVar[str] = "disk"
    severity: ClassVar[Severity] = Severity.WARNING
    commit: int
    stage: int
    reason: str

    @property
    def sentence(self) -> str:
        """Name the commit and the error."""
        return f"the snapshot of commit {self.commit} of stage {self.stage} cannot be saved: {self.reason}"


@dataclass(frozen=True)
class SnapshotDamaged(RunEvent):
    """A snapshot cannot be used, and is deleted."""

    kind: ClassVar[str] = "damaged"
    severity: ClassVar[Severity] = Severity.WARNING
    commit: int
    reason: str

    @property
    def sentence(self) -> str:
        """Name the file, and where the state comes from instead."""
        return f"{self.reason}: the state is fetched from other participants"


@dataclass(frozen=True)
class RunStartNotSaved(RunEvent):
    """The file that says that the run has begun could not be written."""

    kind: ClassVar[str] = "disk"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    reason: str

    @property
    def sentence(self) -> str:
        """Name the consequence and the remedy."""
        return (
            f"{self.participant} cannot save that the run has begun, so a restart would wait for a new run: "
            f"{self.reason}. Free disk space"
        )


@dataclass(frozen=True)
class AcceptorStateNotSaved(RunEvent):
    """The Paxos acceptor state cannot be written. The disk keeps the earlier one, and no further vote is sent."""

    kind: ClassVar[str] = "disk"
    severity: ClassVar[Severity] = Severity.ERROR
    participant: str
    reason: str

    @property
    def sentence(self) -> str:
        """Name the consequence and the remedy."""
        return f"{self.participant} does not vote until it can save its votes: {self.reason}. Free disk space there"


@dataclass(frozen=True)
class AcceptorStateSaved(RunEvent):
    """The disk takes the acceptor state again."""

    kind: ClassVar[str] = "disk"
    participant: str

    @property
    def sentence(self) -> str:
        """Say that it is over."""
        return f"{self.participant} can save its votes, and votes again"


@dataclass(frozen=True)
class AcceptorStateNotDeleted(RunEvent):
    """The acceptor state of a participant that has left stays on its disk; its vote does not count any more."""

    kind: ClassVar[str] = "disk"
    participant: str
    reason: str

    @property
    def sentence(self) -> str:
        """Name the error."""
        return f"{self.participant} has left the run but cannot delete its vote: {self.reason}"


@dataclass(frozen=True)
class AcceptorStateLost(RunEvent):
    """The acceptor state of an earlier process cannot be read, so that process's vote is lost."""

    kind: ClassVar[str] = "disk"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    reason: str

    @property
    def sentence(self) -> str:
        """Name the file, and how the participant continues."""
        return f"{self.participant} has lost its vote and joins the run as a new voter: {self.reason}"


@dataclass(frozen=True)
class ReportNotWritten(RunEvent):
    """The run's report could not be written; it is tried again."""

    kind: ClassVar[str] = "report"
    severity: ClassVar[Severity] = Severity.WARNING
    reason: str

    @property
    def sentence(self) -> str:
        """Name the error."""
        return f"the report cannot be written: {self.reason}"


__getattr__ = partial(moved_name, __name__)
