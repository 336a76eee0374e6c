"""Warnings of a run that resumes, and gives up work or protection of an earlier start."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("checkpoint", Severity.WARNING)
class StepsGivenUp(RunEvent):
    """The run goes back, although its store has a later checkpoint."""

    commit: int
    """The commit that the run resumes from."""
    checkpoint: str
    """The folder of the later checkpoint."""
    steps: str
    """The steps that are given up, in words."""
    settings: str
    """The arguments that resume from the later checkpoint."""
    template = (
        "going back to step {commit} gives up {steps} ({checkpoint}). To keep them, stop now and start with "
        "`{settings}`"
    )


@event("checkpoint", Severity.WARNING)
class StepsNotSaved(RunEvent):
    """An invited run has failed everywhere, and had committed steps after its last checkpoint."""

    first: int
    last: int
    template = (
        "steps {first} to {last} are given up, because no checkpoint has them. "
        "With a lower checkpoint.interval, a failure of all founders costs fewer"
    )


@event("checkpoint", Severity.WARNING)
class ThresholdLowered(RunEvent):
    """Fewer trustees can open the run's checkpoints than the one that it resumes from."""

    before: int
    trustees_before: int
    now: int
    trustees: int

    @property
    def sentence(self) -> str:
        remedy = f"stop now and set checkpoint.threshold={self.before}"
        if self.trustees < self.before:
            remedy = f"stop now and name at least {self.before} checkpoint.trustees"
        return (
            f"the threshold falls from {self.before} of {self.trustees_before} trustees to {self.now} of "
            f"{self.trustees}, so fewer people can open the new checkpoints. To keep it, {remedy}"
        )


@event("checkpoint", Severity.WARNING)
class BestChosenAnew(RunEvent):
    """The run validates otherwise than the one that wrote its checkpoint, so it forgets the lowest loss."""

    cause: str
    commit: int
    """The commit of the earlier best checkpoint."""
    loss: float
    checkpoint: str
    """Its folder."""
    template = (
        "with {cause}, validation losses are not comparable with the earlier ones, so the best checkpoint is chosen "
        "anew. The best one so far stays: {checkpoint}, of step {commit}, with a loss of {loss:.4f}"
    )


@event("checkpoint", Severity.INFO)
class CheckpointsStay(RunEvent):
    """The run's store has checkpoints that it will never delete."""

    folders: str
    """The newest of them."""
    more: int

    @property
    def sentence(self) -> str:
        more = f" and {self.more:,} older ones" if self.more else ""
        return (
            f"checkpoint.keep_last does not cover {self.folders}{more}, which earlier runs have kept or this one does "
            "not continue. Delete those folders when you no longer need them"
        )
