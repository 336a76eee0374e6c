"""Run events of a leader's plans: work that is repeated, members that are excluded, stages that are assigned."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from actors.run_events.base import RunEvent, Severity


@dataclass(frozen=True)
class MemberExcluded(RunEvent):
    """A member takes no part in the rest of a step."""

    kind: ClassVar[str] = "excluded"
    step: int
    participant: str
    """Name and stage."""
    reason: str

    @property
    def sentence(self) -> str:
        """Name the member and the reason."""
        return f"step {self.step} continues without {self.participant}: {self.reason}"


@dataclass(frozen=True)
class MembersReadmitted(RunEvent):
    """Excluded members take part again, as the step cannot be finished without them."""

    kind: ClassVar[str] = "readmitted"
    step: int
    participants: str

    @property
    def sentence(self) -> str:
        """Name the members."""
        return f"step {self.step} needs {self.participants}, which had been excluded"


@dataclass(frozen=True)
class CountedTwice(RunEvent):
    """Two replicas hold gradients of the same microbatches, so one of them discards all of its own."""

    kind: ClassVar[str] = "reset"
    step: int
    participant: str

    @property
    def sentence(self) -> str:
        """Name the replica that discards its gradients."""
        return f"step {self.step}: {self.participant} discards its gradients, as another replica holds some of them"


@dataclass(frozen=True)
class MicrobatchesRepeated(RunEvent):
    """Microbatches whose gradient was lost at some stage are computed again."""

    kind: ClassVar[str] = "rerouted"
    step: int
    microbatches: tuple[int, ...]

    @property
    def sentence(self) -> str:
        """List the microbatches."""
        return f"step {self.step}: microbatches {', '.join(map(str, self.microbatches))} are computed again"


@dataclass(frozen=True)
class NoMicrobatchDone(RunEvent):
    """No microbatch was completed within the timeout, so other participants originate those that are left."""

    kind: ClassVar[str] = "slow"
    step: int
    waited: str

    @property
    def sentence(self) -> str:
        """Say how long the leader has waited."""
        return self.waited


@dataclass(frozen=True)
class StragglerAvoided(RunEvent):
    """A worker or a link has held up all microbatches in flight, so they take other routes."""

    kind: ClassVar[str] = "straggler"
    step: int
    participants: tuple[str, ...]
    """Name and stage of the worker, or of both ends of the link."""
    seconds: float

    @property
    def sentence(self) -> str:
        """Name the worker or the link."""
        what = ("the link between " if len(self.participants) > 1 else "") + " and ".join(self.participants)
        return f"step {self.step}: all microbatches have waited for {what} for {self.seconds:.0f} s, and go around it"


@dataclass(frozen=True)
class AveragingRestarted(RunEvent):
    """An averaging round could not be completed."""

    kind: ClassVar[str] = "averaging"
    step: int
    reason: str

    @property
    def sentence(self) -> str:
        """Give the reason."""
        return f"step {self.step}: averaging starts again: {self.reason}"


@dataclass(frozen=True)
class StageAssigned(RunEvent):
    """A participant without a stage is given one."""

    kind: ClassVar[str] = "assigned"
    participant: str
    stage: int
    spare: bool

    @property
    def sentence(self) -> str:
        """Name the participant and its stage."""
        role = "as a spare" if self.spare else "which limits the run"
        return f"{self.participant} is assigned to stage {self.stage}, {role}"


@dataclass(frozen=True)
class ReplicaMoved(RunEvent):
    """A replica moves to the slowest stage."""

    kind: ClassVar[str] = "moves"
    severity: ClassVar[Severity] = Severity.INFO
    participant: str
    """Name and stage until now."""
    stage: int
    before: float
    """Tokens/s of the slowest stage."""
    after: float
    """The same, as predicted after the move."""

    @property
    def sentence(self) -> str:
        """Name the replica and what the move is expected to gain."""
        gain = f"from {self.before:.0f} to {self.after:.0f} tokens/s"
        return f"{self.participant} moves to stage {self.stage}, which should speed up the slowest stage {gain}"


@dataclass(frozen=True)
class ReplicaSucceeds(RunEvent):
    """A replica takes over the stage of a participant that wants to leave, and is the last one there."""

    kind: ClassVar[str] = "moves"
    severity: ClassVar[Severity] = Severity.INFO
    participant: str
    """Name and stage until now."""
    stage: int
    leaver: str

    @property
    def sentence(self) -> str:
        """Name both."""
        return f"{self.participant} moves to stage {self.stage}, so that {self.leaver} can leave"


@dataclass(frozen=True)
class RollbackProposed(RunEvent):
    """All replicas of a stage are lost, and the leader proposes to return to an earlier commit."""

    kind: ClassVar[str] = "returning"
    step: int
    commit: int
    stages: tuple[int, ...]

    @property
    def sentence(self) -> str:
        """Name the commit and the lost stages."""
        lost = ", ".join(map(str, self.stages))
        repeated = f"{self.step - self.commit} steps are repeated"
        return f"all replicas of stage {lost} are lost: back from step {self.step} to commit {self.commit}, {repeated}"


@dataclass(frozen=True)
class ParametersDisputed(RunEvent):
    """Replicas have different parameters, and no majority says which are right."""

    kind: ClassVar[str] = "disputed"
    severity: ClassVar[Severity] = Severity.WARNING
    step: int
    difference: str
    commit: int | None
    """To which the leader proposes to return; None if there is none."""

    @property
    def sentence(self) -> str:
        """Name the replicas, and what follows."""
        then = f"The run returns to commit {self.commit}, at which they agreed"
        if self.commit is None:
            then = "There is no snapshot left to return to, so one of them is believed, possibly the wrong one"
        return f"step {self.step}: {self.difference}. {then}. Check the memory of their machines"


@dataclass(frozen=True)
class MicrobatchOverdue(RunEvent):
    """A microbatch is not back in time, and is sent to other replicas."""

    kind: ClassVar[str] = "overdue"
    participant: str
    microbatch: int
    waited: str
    """What was awaited, from whom and how long."""

    @property
    def sentence(self) -> str:
        """Say what was awaited."""
        return self.waited


@dataclass(frozen=True)
class ViewChanged(RunEvent):
    """A decision has changed who votes."""

    kind: ClassVar[str] = "view"
    view: int
    """Number of the committed view."""
    members: int
    left: tuple[str, ...]
    """Names of members that are out of the view."""
    joined: tuple[str, ...]

    @property
    def sentence(self) -> str:
        """Name the members that joined or left."""
        parts = [f"without {', '.join(self.left)}"] if self.left else []
        parts += [f"with {', '.join(self.joined)}"] if self.joined else []
        return f"view {self.view} of {self.members} members: {' and '.join(parts) or 'unchanged'}"


@dataclass(frozen=True)
class RolledBack(RunEvent):
    """A decision returns the run to an earlier commit."""

    kind: ClassVar[str] = "returned"
    step: int
    commit: int

    @property
    def sentence(self) -> str:
        """Name the commit."""
        repeated = f"{self.step - self.commit} steps are repeated"
        return f"the run returns from step {self.step} to commit {self.commit}: {repeated}"
