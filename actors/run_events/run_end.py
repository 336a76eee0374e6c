"""Run events of the end: the run is complete, has failed or was stopped, or goes on without this participant."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event

RESTART = "the run saves its state, to go on with other nodes"
"""The reason of a stop after which the driver starts the run again."""


@event("finished")
class RunFinished(RunEvent):
    """The last step is committed, and this participant knows it."""

    participant: str
    template = "{participant} has completed the run"


@event("failed")
class RunFailed(RunEvent):
    """The run cannot continue."""

    reason: str
    damaged_checkpoint: tuple[int, int] | None = None
    """Timeline and commit of the checkpoint that the run cannot begin with because it is damaged."""
    template = "{reason}"


@event("stopping", Severity.INFO)
class RunStopping(RunEvent):
    """A user has asked the run to end, and it writes a checkpoint first."""

    reason: str

    @property
    def sentence(self) -> str:
        """Announce the end of the run, unless the driver only stops it to start it again."""
        return RESTART if self.reason == RESTART else f"the run writes a last checkpoint, and ends: {self.reason}"


@event("handed_over", Severity.INFO)
class RunHandedOver(RunEvent):
    """A lab ends its part, so all save the newest step. The labs that have cards then go on with one of their cuts."""

    name: str
    template = "{name} hands the run over, so all labs write a checkpoint"


@event("stopped")
class RunStopped(RunEvent):
    """A user has ended the run."""

    reason: str
    template = "{reason}"


@event("left")
class ParticipantLeft(RunEvent):
    """This participant has left the run, which continues."""

    reason: str
    template = "{reason}"


@event("best", Severity.INFO)
class StoppedEarly(RunEvent):
    """`train.patience` is used up."""

    commit: int
    """The run's last commit."""
    best_commit: int
    loss: float
    template = (
        "the run stops early after step {commit}: the validation loss was lowest at step {best_commit}, {loss:.4f}"
    )


@event("best", Severity.INFO)
class LessonLearned(RunEvent):
    """The new rows have reached `train.learned_loss`."""

    commit: int
    """The run's last commit."""
    template = "the run stops after step {commit}: the new answers are learned"
