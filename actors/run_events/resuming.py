"""Run events of a resume: the checkpoint that it takes, what it changes, and what it gives up.

*Trustees* hold shares of the keys of encrypted checkpoints, and the *threshold* is how many of them can open one. In
preference tuning, the *reference* is the model whose scores of the preference pairs the training compares with.
"""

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
