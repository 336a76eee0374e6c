"""Run events of whole checkpoints in the run's store."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from actors.run_events.base import RunEvent, Severity


@dataclass(frozen=True)
class CheckpointCompleted(RunEvent):
    """The manifest of a checkpoint is written, so the checkpoint exists."""

    kind: ClassVar[str] = "checkpoint"
    severity: ClassVar[Severity] = Severity.INFO
    folder: str
    """Of the checkpoint, below the store's root."""
    tensor_bytes: int
    parts: int
    deleted: int
    """Older checkpoints that the retention rules have removed."""
    clean_up_error: str = ""
    """Why older checkpoints could not be removed; empty otherwise."""

    @property
    def sentence(self) -> str:
        """Give size and parts, and what happened to older checkpoints."""
        text = f"checkpoint {self.folder} is complete: {self.tensor_bytes / 1e6:.1f} MB in {self.parts} parts"
        if self.clean_up_error:
            return f"{text}; older checkpoints could not be deleted: {self.clean_up_error}"
        return f"{text}; {self.deleted} older deleted" if self.deleted else text


@dataclass(frozen=True)
class CheckpointElsewhere(RunEvent):
    """A participant without a store hears that others have written a checkpoint."""

    kind: ClassVar[str] = "checkpoint elsewhere"
    commit: int

    @property
    def sentence(self) -> str:
        """Name the commit."""
        return f"other participants have written the checkpoint of commit {self.commit}"


@dataclass(frozen=True)
class CheckpointsNotListed(RunEvent):
    """The run's store could not be read."""

    kind: ClassVar[str] = "checkpoint"
    severity: ClassVar[Severity] = Severity.WARNING
    reason: str

    @property
    def sentence(self) -> str:
        """Give the reason."""
        return f"the checkpoint store cannot be listed: {self.reason}"


@dataclass(frozen=True)
class CheckpointDelayed(RunEvent):
    """Parts of a checkpoint are not written in time, so another replica writes them, too."""

    kind: ClassVar[str] = "checkpoint"
    commit: int
    waited: str

    @property
    def sentence(self) -> str:
        """Say what was awaited."""
        return self.waited


@dataclass(frozen=True)
class PartTakenOver(RunEvent):
    """A replica writes the part of another one that is gone or late."""

    kind: ClassVar[str] = "checkpoint"
    commit: int
    participant: str
    writer: str
    """The replica whose part it was."""
    late: bool
    """It is reachable, but not in time."""

    @property
    def sentence(self) -> str:
        """Name both replicas."""
        why = "late" if self.late else "gone"
        return f"{self.participant} writes the part of {self.writer}, which is {why}"


@dataclass(frozen=True)
class CheckpointAbandoned(RunEvent):
    """The next checkpoint is due before this one is complete."""

    kind: ClassVar[str] = "checkpoint"
    severity: ClassVar[Severity] = Severity.WARNING
    commit: int
    stages: tuple[int, ...]
    """Stages that are not complete; none if only the manifest is missing."""

    @property
    def sentence(self) -> str:
        """Say what is missing."""
        what = f"stage {', '.join(map(str, self.stages))}" if self.stages else "its manifest"
        return f"the checkpoint of commit {self.commit} is abandoned: {what} was not written"


@dataclass(frozen=True)
class StoreNotShared(RunEvent):
    """The folder that `checkpoint.keep_model` has chosen is not on all machines, so the run has no store."""

    kind: ClassVar[str] = "checkpoint"
    severity: ClassVar[Severity] = Severity.WARNING
    url: str

    @property
    def sentence(self) -> str:
        """Give the remedy."""
        return (
            f"this run does not keep its model: not all of its machines can write to {self.url}. Set checkpoint.url "
            "to a bucket or a folder that they share"
        )


@dataclass(frozen=True)
class StoreFailed(RunEvent):
    """One participant cannot write to the store, and others do its work."""

    kind: ClassVar[str] = "checkpoint"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    error: str

    @property
    def sentence(self) -> str:
        """Give the error."""
        return f"{self.participant} cannot write to the checkpoint store, so others write in its place: {self.error}"


@dataclass(frozen=True)
class StageWithoutStore(RunEvent):
    """No replica of some stage can write to the store, so checkpoints end until one comes that can."""

    kind: ClassVar[str] = "checkpoint"
    severity: ClassVar[Severity] = Severity.WARNING
    cause: str
    """With the remedy."""

    @property
    def sentence(self) -> str:
        """Give cause and remedy."""
        return f"no checkpoint can be written from now on: {self.cause}"


@dataclass(frozen=True)
class CheckpointNotWritten(RunEvent):
    """A participant cannot write its part of a checkpoint. The next checkpoint is tried again."""

    kind: ClassVar[str] = "checkpoint"
    severity: ClassVar[Severity] = Severity.ERROR
    commit: int
    reason: str

    @property
    def sentence(self) -> str:
        """Give the reason."""
        return f"the checkpoint of commit {self.commit} cannot be written: {self.reason}"
