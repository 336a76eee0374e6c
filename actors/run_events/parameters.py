"""Run events about a replica that catches up with its stage.

A replica that is new, restarted or behind needs the stage's *state* of some commit: its parameters and optimizer state.
It fetches that from other replicas, the *providers*, or restores it from a snapshot or a checkpoint.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("fetched")
class StateFetched(RunEvent):
    """A participant has fetched its stage's state from replicas."""

    participant: str
    commit: int
    size_bytes: int
    seconds: float
    """The time since the first offer."""
    providers: tuple[str, ...]
    """The names of the providers."""

    @property
    def sentence(self) -> str:
        what = f"the state of commit {self.commit}, {self.size_bytes / 1e6:.1f} MB"
        return f"{self.participant} has {what}, from {', '.join(self.providers)} in {self.seconds:.2f} s"


@event("donates")
class StateProvided(RunEvent):
    """A replica offers its stage's state to participants that are behind."""

    participant: str
    commit: int
    receivers: tuple[str, ...]
    """The names of the receivers; none if they are out of reach by now."""

    @property
    def sentence(self) -> str:
        return f"{self.participant} provides commit {self.commit} to {', '.join(self.receivers) or 'no one'}"


@event("disk", Severity.WARNING)
class StateNotProvided(RunEvent):
    """A replica cannot write its stage's state to its disk, from which others would fetch it."""

    participant: str
    commit: int
    reason: str
    template = "{participant} cannot provide commit {commit} to others: {reason}"


@event("disk", Severity.WARNING)
class StateNotStored(RunEvent):
    """A participant cannot write the state that it fetches to its disk."""

    participant: str
    commit: int
    reason: str
    template = "{participant} cannot store commit {commit}, which it fetches: {reason}. Free disk space; it tries again"


@event("refused", Severity.WARNING)
class StateRefused(RunEvent):
    """A participant asked for the state of a stage that it may not have."""

    peer: str
    """Name and stage."""
    stage: int
    template = "{peer} asked for stage {stage}, which was not assigned to it or exceeds its share"


@event("damaged", Severity.WARNING)
class TransferDamaged(RunEvent):
    """Something that was fetched from replicas is damaged, and is fetched again."""

    commit: int
    what: str
    providers: tuple[str, ...]
    """The names of the providers."""

    @property
    def sentence(self) -> str:
        providers = ", ".join(self.providers) or "no one"
        return f"commit {self.commit}: {self.what} from {providers} is damaged, and is fetched again"


@event("outrun", Severity.WARNING)
class FetchOutrun(RunEvent):
    """The run commits steps faster than a participant can fetch their averages."""

    participant: str
    steps: int
    average_bytes: int

    @property
    def sentence(self) -> str:
        return (
            f"{self.participant} is {self.steps} steps behind and begins again: it has to fetch "
            f"{self.average_bytes / 1e6:.1f} MB for each step, which takes most of a step, or longer. It needs "
            "a faster connection to its stage, or a run with more `train.num_microbatches`"
        )


@event("damaged", Severity.WARNING)
class ParametersDiffer(RunEvent):
    """A replica holds other parameters than the rest of its stage, and fetches the right ones."""

    participant: str
    commit: int
    peer: str
    """Name and stage."""
    template = "{participant} holds other parameters of commit {commit} than {peer}"


@event("restored")
class SnapshotRestored(RunEvent):
    """A participant has loaded its stage's state from its disk or the checkpoint store."""

    participant: str
    commit: int
    template = "{participant} has restored commit {commit} of its stage"


@event("damaged", Severity.WARNING)
class CheckpointNotLoaded(RunEvent):
    """A participant cannot load a checkpoint."""

    participant: str
    stage: int
    commit: int
    reason: str
    template = "{participant} (stage {stage}) cannot load the checkpoint of commit {commit}: {reason}"
