"""What the driver of a run reports: the participants that it starts and loses, the data, and the progress."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("job", Severity.INFO)
class StartedByJob(RunEvent):
    """The Ray job to which the driver belongs."""

    submission_id: str
    """The id under which `ray job` and the dashboard find the job."""
    job_id: str
    """The id under which Ray lists the job's actors."""
    template = "started by Ray job {submission_id} ({job_id})"


@event("lost")
class ParticipantLost(RunEvent):
    """A participant does not answer the driver. It may answer again later."""

    participant: str
    reason: str
    died: bool = False
    """Whether the participant's process has ended."""
    template = "{reason}"


@event("found")
class ParticipantAnswers(RunEvent):
    """A participant that was lost answers the driver again."""

    participant: str
    template = "{participant} answers the driver again"


@event("memory", Severity.INFO)
class LaunchedRecomputing(RunEvent):
    """The participants have no room for their activations, so the driver launches them again."""

    template = "the activations do not fit the memory, so the run starts with local.activation_checkpointing=auto"


@event("launch", Severity.WARNING)
class LaunchRepeated(RunEvent):
    """A participant's process has died during the launch, so the driver launches its site's participants again."""

    reason: str
    template = "{reason}. The participants are started again"


@event("removed")
class ParticipantKilled(RunEvent):
    """The churn schedule removed a participant without warning."""

    participant: str
    stage: int
    template = "{participant} (stage {stage}) was killed permanently, as scheduled"


@event("join")
class NewcomerStarted(RunEvent):
    """A participant that joins a running run has been started."""

    participant: str
    template = "{participant} has started and is joining the mesh"


@event("join", Severity.WARNING)
class NewcomerFailed(RunEvent):
    """A participant could not be started. The run is not affected."""

    participant: str
    reason: str
    template = "{participant} could not be started: {reason}"


@event("room", Severity.INFO)
class GpusShared(RunEvent):
    """The Ray cluster has GPUs, but not a free one for each shard."""

    gpus_per_shard: float
    """0 if the shards compute on CPUs."""

    @property
    def sentence(self) -> str:
        if not self.gpus_per_shard:
            return "The Ray cluster has not enough free GPUs: shards compute on CPUs"
        return f"The Ray cluster has not a free GPU for each shard: {1 / self.gpus_per_shard:.0f} shards share one"


@event("room", Severity.INFO)
class CoresShared(RunEvent):
    """A simulation has more participants than its machine has cores. That they wait for one is then no warning."""

    participants: int
    cores: int
    template = "{participants} participants share this machine's cores ({cores}), so they take turns"


@event("data")
class DataFound(RunEvent):
    """What the start has printed about the training data."""

    lines: tuple[str, ...]
    padding_share: float = 0.0
    """The mean share of a step's tokens that are padding. Records count them."""

    @property
    def sentence(self) -> str:
        """All lines."""
        return " ".join(self.lines)


@event("source_ended", Severity.INFO)
class SourceEnded(RunEvent):
    """A live source has no further round, which finishes the run."""

    commit: int
    template = "the source has ended after step {commit}"


@event("validation", Severity.WARNING)
class ValidationRising(RunEvent):
    """The validation loss has risen several times in a row."""

    lowest_commit: int
    lowest: float
    commit: int
    loss: float
    template = (
        "the validation loss keeps rising, from {lowest:.4f} at commit {lowest_commit} to {loss:.4f} at commit "
        "{commit}: if the training loss falls, the model is overfitting and needs more data or fewer steps "
        "(train.patience stops early); if that rises too, lower optimizer.lr"
    )


@event("attached", Severity.INFO)
class DriverAttached(RunEvent):
    """The command has found its participants alive, and has started none."""

    participants: int
    """The number of this site's participants that have answered."""
    template = "the run has gone on without its driver, so this command attaches to its participants ({participants})"


@event("standstill", Severity.WARNING)
class RunStandsStill(RunEvent):
    """No step has been committed for clearly longer than usual."""

    duration: str
    cause: str
    """A `Cause`."""
    detail: str
    template = "no step for {duration}: {detail}"


@event("standstill", Severity.INFO)
class StandstillEnded(RunEvent):
    """A step has been committed again."""

    duration: str
    template = "the run goes on after {duration} without a step"
