"""What the driver of a run reports: participants that it starts, loses or removes, and the checkpoint it resumes."""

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


@event("checkpoint", Severity.WARNING)
class CheckpointSkipped(RunEvent):
    """A checkpoint newer than the one that the run resumes from cannot be used."""

    checkpoint: str
    """The checkpoint's folder."""
    reason: str
    template = "skipped checkpoint {checkpoint}: {reason}"


@event("checkpoint", Severity.INFO)
class ResumedFromCheckpoint(RunEvent):
    """The checkpoint that the run resumes from."""

    checkpoint: str
    """The checkpoint's folder."""
    commit: int
    run: str = ""
    """Id of the run that has written it."""
    template = "resuming from commit {commit} ({checkpoint})"


@event("checkpoint", Severity.INFO)
class NothingToResume(RunEvent):
    """The store from which the run resumes, and to which it saves, is empty."""

    url: str
    template = "{url} has no checkpoint yet, so the training starts from its beginning"


@event("checkpoint", Severity.INFO)
class SettingChanged(RunEvent):
    """The run resumes with another value of a setting than the run that wrote the checkpoint."""

    setting: str
    before: str
    now: str
    meaning: str
    """What follows from it."""

    @property
    def sentence(self) -> str:
        was = f" (was {self.before})" if self.before != self.now else ""
        return f"resuming with {self.setting}={self.now}{was}: {self.meaning}"


@event("checkpoint", Severity.INFO)
class SamplesSkipped(RunEvent):
    """The run leaves out samples, as `checkpoint.skip_steps` says."""

    first: int
    """Number of the first sample that is left out."""
    samples: int
    template = "leaving out {samples} samples from number {first} on (checkpoint.skip_steps)"


@event("telemetry", Severity.WARNING)
class TelemetryOutputFailed(RunEvent):
    """One output of the telemetry raised an error and is disabled. The run continues."""

    output: str
    error: str
    template = "{output} is disabled: {error}"


@event("telemetry", Severity.WARNING)
class TelemetryOutputDelayed(RunEvent):
    """One output of the telemetry cannot write at the moment, as on a full disk. Reported once for each output."""

    output: str
    error: str
    template = "{output} cannot be written and is tried again: {error}"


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


@event("telemetry", Severity.WARNING)
class EventsSkipped(RunEvent):
    """The journal of events has had its lines for the day."""

    lines: int
    hours: float
    template = "events.jsonl takes {lines:,} events a day, and lacks those of the next {hours:.1f} hours"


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


@event("round")
class RoundGiven(RunEvent):
    """A live source has given the rows of the next steps."""

    commit: int
    steps: int
    rows: int
    seconds: float
    weights_s: float
    """The part of `seconds` in which the driver has fetched the weights."""
    template = "after step {commit}, the source has given {rows:,} rows for {steps:,} steps in {seconds:.2f} s"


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


@event("averaging", Severity.INFO)
class SlowAveraging(RunEvent):
    """Averaging takes more than a fifth of the run's time, or is expected to."""

    share: float
    measured: bool
    interval: int
    """The advised interval. The bits are advice, too."""
    bits: int
    up_mbps: float = 0.0
    """The uplinks that a prediction has assumed; 0 if it knows them."""
    keeps_bits: bool = False
    """Whether the run has the advised bits already."""
    is_steerable: bool = False
    """Whether `tessera set` can follow the advice while the run trains."""

    @property
    def sentence(self) -> str:
        """Name the share and the settings that have to change."""
        settings = f"averaging.interval={self.interval}" + ("" if self.keeps_bits else f" averaging.bits={self.bits}")
        advice = f"Run `tessera set {settings}`" if self.is_steerable else f"Start or resume the run with {settings}"
        links = f" with uplinks of {self.up_mbps:g} Mbit/s" if self.up_mbps else ""
        return (
            f"averaging {'takes' if self.measured else 'will take about'} {100 * self.share:.0f} % of the time{links}. "
            f"{advice}; `tessera plan` says what that costs in loss"
        )


@event("checkpoint", Severity.INFO)
class ReferenceChosen(RunEvent):
    """A preference-tuning run resumes from a checkpoint that has no scores of its pairs."""

    commit: int
    template = (
        "the model of commit {commit} is the reference of this preference fine-tuning; its scores are computed first"
    )


@event("checkpoint", Severity.WARNING)
class ScoredPairsKept(RunEvent):
    """A preference-tuning run resumes, and would take other numbers of pairs if it began now."""

    pairs: int
    held_out: int
    template = (
        "the run goes on with the {pairs} pairs and the {held_out} held-out ones that the reference has scored; "
        "train.pairs at the first start decides how many those are"
    )


@event("checkpoint", Severity.WARNING)
class RowsStayFrozen(RunEvent):
    """A fine-tuning resumes from a checkpoint that has not trained the rows of tokens which it should."""

    tokens: str
    """The first few ids."""
    template = (
        "the rows of the tokens {tokens} stay frozen, as in the checkpoint, so the model may never write them; a new "
        "run without checkpoint.resume trains them"
    )


# A driver takes the place of one that has died.


@event("attached", Severity.INFO)
class DriverAttached(RunEvent):
    """The command has found its participants alive, and has started none."""

    participants: int
    """The number of this site's participants that have answered."""
    template = "the run has gone on without its driver, so this command attaches to its participants ({participants})"


# Run events of a driver that removes lost voters without a person.

RISK = (
    "If a quorum of the voters is only out of reach, it continues there too, and the run splits into two models. A "
    "step that only the lost participants had agreed on is trained again."
)


@event("removal", Severity.WARNING)
class RemovalPlanned(RunEvent):
    """The owner has asked for removals beforehand."""

    after_s: float
    template = "lost voters are removed when the run has had no quorum for {after_s:g} s. " + RISK


@event("removal", Severity.WARNING)
class RemovalImpossible(RunEvent):
    """This driver cannot sign as the owner."""

    reason: str
    template = "mesh.remove_voters_after_s has no effect without the owner's key: {reason}"


@event("removal", Severity.WARNING)
class RemovalSigned(RunEvent):
    """The quorum has been missing for as long as the owner allows."""

    view: int
    participants: tuple[str, ...]
    after_s: float
    template = "view {view} has had no quorum for {after_s:g} s: the run is asked to continue without {participants}"


# Run events about the traces of torch.profiler.


@event("profiler", Severity.INFO)
class TracesStored(RunEvent):
    """The traces of a step are in the report's folder."""

    step: int
    """Counted from 1, as in the setting."""
    count: int
    folder: str
    template = "the profiler's traces of step {step} are in {folder}, one for each rank ({count})"


@event("profiler", Severity.WARNING)
class TracesMissing(RunEvent):
    """Some ranks that have worked on a step have not delivered its trace."""

    step: int
    participants: tuple[str, ...]
    reason: str
    template = "the profiler's traces of step {step} are missing from {participants}: {reason}"


@event("profiler", Severity.WARNING)
class StepsNotProfiled(RunEvent):
    """Some of the chosen steps are outside the run."""

    steps: tuple[int, ...]
    first: int
    last: int
    template = "telemetry.profile_steps has {steps}, but this run trains only steps {first} to {last}"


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
