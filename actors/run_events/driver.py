"""What the driver of a run reports: participants that it starts, loses or removes, and the checkpoint it resumes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from actors.run_events.base import RunEvent, Severity


@dataclass(frozen=True)
class StartedByJob(RunEvent):
    """The Ray job to which the driver belongs."""

    kind: ClassVar[str] = "job"
    severity: ClassVar[Severity] = Severity.INFO
    submission_id: str
    """Under which `ray job` and the dashboard find it."""
    job_id: str
    """Under which Ray lists its actors."""

    @property
    def sentence(self) -> str:
        return f"started by Ray job {self.submission_id} ({self.job_id})"


@dataclass(frozen=True)
class ParticipantLost(RunEvent):
    """A participant does not answer the driver. It may answer again later."""

    kind: ClassVar[str] = "lost"
    participant: str
    reason: str
    died: bool = False
    """Its process has ended."""

    @property
    def sentence(self) -> str:
        return self.reason


@dataclass(frozen=True)
class ParticipantAnswers(RunEvent):
    """A participant that was lost answers the driver again."""

    kind: ClassVar[str] = "found"
    participant: str

    @property
    def sentence(self) -> str:
        return f"{self.participant} answers the driver again"


@dataclass(frozen=True)
class ParticipantKilled(RunEvent):
    """The churn schedule removed a participant without warning."""

    kind: ClassVar[str] = "removed"
    participant: str
    stage: int

    @property
    def sentence(self) -> str:
        return f"{self.participant} (stage {self.stage}) was killed permanently, as scheduled"


@dataclass(frozen=True)
class NewcomerStarted(RunEvent):
    """A participant that joins a running run has been started."""

    kind: ClassVar[str] = "join"
    participant: str

    @property
    def sentence(self) -> str:
        return f"{self.participant} has started and is joining the mesh"


@dataclass(frozen=True)
class NewcomerFailed(RunEvent):
    """A participant could not be started. The run is not affected."""

    kind: ClassVar[str] = "join"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    reason: str

    @property
    def sentence(self) -> str:
        return f"{self.participant} could not be started: {self.reason}"


@dataclass(frozen=True)
class CheckpointSkipped(RunEvent):
    """A checkpoint newer than the one that the run resumes from cannot be used."""

    kind: ClassVar[str] = "checkpoint"
    severity: ClassVar[Severity] = Severity.WARNING
    checkpoint: str
    """Its folder."""
    reason: str

    @property
    def sentence(self) -> str:
        return f"skipped checkpoint {self.checkpoint}: {self.reason}"


@dataclass(frozen=True)
class ResumedFromCheckpoint(RunEvent):
    """The checkpoint that the run resumes from."""

    kind: ClassVar[str] = "checkpoint"
    severity: ClassVar[Severity] = Severity.INFO
    checkpoint: str
    """Its folder."""
    commit: int

    @property
    def sentence(self) -> str:
        return f"resuming from commit {self.commit} ({self.checkpoint})"


@dataclass(frozen=True)
class NothingToResume(RunEvent):
    """The store from which the run resumes, and to which it saves, is empty."""

    kind: ClassVar[str] = "checkpoint"
    severity: ClassVar[Severity] = Severity.INFO
    url: str

    @property
    def sentence(self) -> str:
        return f"{self.url} has no checkpoint yet, so the training starts from its beginning"


@dataclass(frozen=True)
class SettingChanged(RunEvent):
    """The run resumes with another value of a setting than the run that wrote the checkpoint."""

    kind: ClassVar[str] = "checkpoint"
    severity: ClassVar[Severity] = Severity.INFO
    setting: str
    before: str
    now: str
    meaning: str
    """What follows from it."""

    @property
    def sentence(self) -> str:
        was = f" (was {self.before})" if self.before != self.now else ""
        return f"resuming with {self.setting}={self.now}{was}: {self.meaning}"


@dataclass(frozen=True)
class SamplesSkipped(RunEvent):
    """The run leaves out samples, as `checkpoint.skip_steps` says."""

    kind: ClassVar[str] = "checkpoint"
    severity: ClassVar[Severity] = Severity.INFO
    first: int
    """Number of the first sample that is left out."""
    samples: int

    @property
    def sentence(self) -> str:
        return f"leaving out {self.samples} samples from number {self.first} on (checkpoint.skip_steps)"


@dataclass(frozen=True)
class TelemetryOutputFailed(RunEvent):
    """One output of the telemetry raised an error and is disabled. The run continues."""

    kind: ClassVar[str] = "telemetry"
    severity: ClassVar[Severity] = Severity.WARNING
    output: str
    error: str

    @property
    def sentence(self) -> str:
        return f"{self.output} is disabled: {self.error}"


@dataclass(frozen=True)
class TelemetryOutputDelayed(RunEvent):
    """One output of the telemetry cannot write at the moment, as on a full disk. Reported once for each output."""

    kind: ClassVar[str] = "telemetry"
    severity: ClassVar[Severity] = Severity.WARNING
    output: str
    error: str

    @property
    def sentence(self) -> str:
        return f"{self.output} cannot be written and is tried again: {self.error}"


@dataclass(frozen=True)
class GpusShared(RunEvent):
    """The Ray cluster has GPUs, but not a free one for each shard."""

    kind: ClassVar[str] = "room"
    severity: ClassVar[Severity] = Severity.INFO
    gpus_per_shard: float
    """0 if the shards compute on CPUs."""

    @property
    def sentence(self) -> str:
        if not self.gpus_per_shard:
            return "The Ray cluster has not enough free GPUs: shards compute on CPUs"
        return f"The Ray cluster has not a free GPU for each shard: {1 / self.gpus_per_shard:.0f} shards share one"


@dataclass(frozen=True)
class EventsSkipped(RunEvent):
    """The journal of events has had its lines for the day."""

    kind: ClassVar[str] = "telemetry"
    severity: ClassVar[Severity] = Severity.WARNING
    lines: int
    hours: float

    @property
    def sentence(self) -> str:
        """Say what the journal lacks."""
        return f"events.jsonl takes {self.lines:,} events a day, and lacks those of the next {self.hours:.1f} hours"
