"""Run events of a stage's parameters on their way to a replica that is behind."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from actors.run_events.base import RunEvent, Severity


@dataclass(frozen=True)
class StateFetched(RunEvent):
    """A participant has fetched its stage's state from replicas."""

    kind: ClassVar[str] = "fetched"
    participant: str
    commit: int
    size_bytes: int
    seconds: float
    """Since the first offer."""
    providers: tuple[str, ...]
    """Names."""

    @property
    def sentence(self) -> str:
        """Give size, sources and time."""
        what = f"the state of commit {self.commit}, {self.size_bytes / 1e6:.1f} MB"
        return f"{self.participant} has {what}, from {', '.join(self.providers)} in {self.seconds:.2f} s"


@dataclass(frozen=True)
class StateProvided(RunEvent):
    """A replica offers its stage's state to participants that are behind."""

    kind: ClassVar[str] = "donates"
    participant: str
    commit: int
    receivers: tuple[str, ...]
    """Names; none if they are out of reach by now."""

    @property
    def sentence(self) -> str:
        """Name the receivers."""
        return f"{self.participant} provides commit {self.commit} to {', '.join(self.receivers) or 'no one'}"


@dataclass(frozen=True)
class StateNotProvided(RunEvent):
    """A replica cannot write its stage's state to its disk, from which others would fetch it."""

    kind: ClassVar[str] = "disk"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    commit: int
    reason: str

    @property
    def sentence(self) -> str:
        """Name the error."""
        return f"{self.participant} cannot provide commit {self.commit} to others: {self.reason}"


@dataclass(frozen=True)
class StateNotStored(RunEvent):
    """A participant cannot write the state that it fetches to its disk."""

    kind: ClassVar[str] = "disk"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    commit: int
    reason: str

    @property
    def sentence(self) -> str:
        """Name the error and the remedy."""
        return (
            f"{self.participant} cannot store commit {self.commit}, which it fetches: {self.reason}. Free disk space; "
            "it tries again"
        )


@dataclass(frozen=True)
class StateRefused(RunEvent):
    """A participant asked for the state of a stage that it may not have."""

    kind: ClassVar[str] = "refused"
    severity: ClassVar[Severity] = Severity.WARNING
    peer: str
    """Name and stage."""
    stage: int

    @property
    def sentence(self) -> str:
        """Name the participant and the stage."""
        return f"{self.peer} asked for stage {self.stage}, which was not assigned to it or exceeds its share"


@dataclass(frozen=True)
class TransferDamaged(RunEvent):
    """Something that was fetched from replicas is damaged, and is fetched again."""

    kind: ClassVar[str] = "damaged"
    severity: ClassVar[Severity] = Severity.WARNING
    commit: int
    what: str
    providers: tuple[str, ...]
    """Names."""

    @property
    def sentence(self) -> str:
        """Say what is damaged, and who sent it."""
        providers = ", ".join(self.providers) or "no one"
        return f"commit {self.commit}: {self.what} from {providers} is damaged, and is fetched again"


@dataclass(frozen=True)
class FetchOutrun(RunEvent):
    """The run commits steps faster than a participant can fetch their averages."""

    kind: ClassVar[str] = "outrun"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    steps: int
    average_bytes: int

    @property
    def sentence(self) -> str:
        """Say why it does not work yet, and what helps."""
        return (
            f"{self.participant} is {self.steps} steps behind and begins again: it has to fetch "
            f"{self.average_bytes / 1e6:.1f} MB for each step, which takes most of a step, or longer. It needs "
            "a faster connection to its stage, or a run with more `train.num_microbatches`"
        )


@dataclass(frozen=True)
class ParametersDiffer(RunEvent):
    """A replica holds other parameters than the rest of its stage, and fetches the right ones."""

    kind: ClassVar[str] = "damaged"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    commit: int
    peer: str
    """Name and stage."""

    @property
    def sentence(self) -> str:
        """Name both replicas."""
        return f"{self.participant} holds other parameters of commit {self.commit} than {self.peer}"


@dataclass(frozen=True)
class SnapshotRestored(RunEvent):
    """A participant has loaded its stage's state from its disk or the checkpoint store."""

    kind: ClassVar[str] = "restored"
    participant: str
    commit: int

    @property
    def sentence(self) -> str:
        """Name the commit."""
        return f"{self.participant} has restored commit {self.commit} of its stage"


@dataclass(frozen=True)
class CheckpointNotLoaded(RunEvent):
    """A participant cannot load a checkpoint."""

    kind: ClassVar[str] = "damaged"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    stage: int
    commit: int
    reason: str

    @property
    def sentence(self) -> str:
        """Give the reason."""
        return (
            f"{self.participant} (stage {self.stage}) cannot load the checkpoint of commit {self.commit}: {self.reason}"
        )
