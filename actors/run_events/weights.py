"""Run events of a stage's pretrained weights on their way to a participant.

A participant gets them from `model.pretrained`. If it cannot, it fetches the *frozen* weights, which training does not
change, from other replicas of its stage, the *providers*.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("weights", Severity.INFO)
class WeightsDownloading(RunEvent):
    """A participant downloads a file of the pretrained model."""

    participant: str
    file: str
    number: int
    files: int
    """The number of files that hold tensors of its stage."""
    size_bytes: int = 0
    """The bytes of its stage that it has so far."""
    total_bytes: int = 0

    @property
    def sentence(self) -> str:
        total = f" of {self.total_bytes / 1e6:,.0f}" if self.total_bytes else ""
        so_far = f": {self.size_bytes / 1e6:,.0f}{total} MB so far" if self.size_bytes else ""
        return f"{self.participant} downloads {self.file}, file {self.number} of {self.files} for its stage{so_far}"


@event("weights-progress")
class WeightsProgress(RunEvent):
    """Moves the progress bar of a participant that prepares its weights."""

    participant: str
    work: str
    """This is `downloads` or `quantises`."""
    done_bytes: int
    total_bytes: int
    remaining_s: float
    template = "{participant} {work} the weights of its stage: {done_bytes:,} of {total_bytes:,} bytes"


@event("weights", Severity.INFO)
class SourceUnusable(RunEvent):
    """A participant cannot get its stage from `model.pretrained`."""

    participant: str
    stage: int
    reason: str

    @property
    def sentence(self) -> str:
        return f"{self.participant} asks replicas for the weights of stage {self.stage}. {self.reason.rstrip('.')}"


@event("weights", Severity.INFO)
class WeightsFetching(RunEvent):
    """A participant has a part of its stage's frozen weights, or all."""

    participant: str
    here_bytes: int
    size_bytes: int
    seconds: float
    """The time since the first offer."""
    providers: tuple[str, ...]
    """The names of the providers."""

    @property
    def sentence(self) -> str:
        part = "" if self.here_bytes == self.size_bytes else f"{100 * self.here_bytes // self.size_bytes} % of "
        what = f"{part}the frozen weights of its stage, {self.size_bytes / 1e6:,.1f} MB"
        return f"{self.participant} has {what}, from {', '.join(self.providers)} in {self.seconds:.0f} s"


@event("weights", Severity.WARNING)
class WeightsAwaited(RunEvent):
    """No replica offers the frozen weights that a participant lacks."""

    participant: str
    stage: int
    template = (
        "{participant} waits for a replica of stage {stage} that has its frozen weights. If none returns, start it "
        "again with model.pretrained set to a copy of the model"
    )


@event("weights", Severity.WARNING)
class WeightsOverdue(RunEvent):
    """Replicas have offered frozen weights, and do not send them."""

    participant: str
    providers: tuple[str, ...]
    """The names of the providers."""
    template = "{participant} gets no frozen weights from {providers}, and asks again"


@event("damaged", Severity.WARNING)
class WeightsDamaged(RunEvent):
    """Frozen weights from replicas are wrong."""

    participant: str
    what: str
    providers: tuple[str, ...]
    """The names of the providers; none if they do not offer these weights any more."""

    @property
    def sentence(self) -> str:
        origin = f" from {', '.join(self.providers)}" if self.providers else ""
        return f"{self.participant} drops frozen weights{origin}, and fetches them again: {self.what}"


@event("disk", Severity.WARNING)
class WeightsDiskFailed(RunEvent):
    """A participant cannot write the frozen weights that it fetches, or cannot read them for others."""

    participant: str
    writes: bool
    reason: str

    @property
    def sentence(self) -> str:
        if self.writes:
            return f"{self.participant} cannot store frozen weights: {self.reason}. Free disk space; it tries again"
        return f"{self.participant} cannot provide its frozen weights to others: {self.reason}"
