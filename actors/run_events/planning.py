"""Run events about how the leader plans steps and repairs them.

During a step, the leader excludes members that fail, and has lost microbatches computed again. It also assigns stages
to joiners, moves replicas to other stages, and proposes a rollback if a stage has lost all its replicas.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


def _repeated(steps: int) -> str:
    return "1 step is repeated" if steps == 1 else f"{steps} steps are repeated"


@event("excluded")
class MemberExcluded(RunEvent):
    """A member takes no part in the rest of a step."""

    step: int
    participant: str
    """Name and stage."""
    reason: str
    template = "step {step} continues without {participant}: {reason}"


@event("readmitted")
class MembersReadmitted(RunEvent):
    """Excluded members take part again, as the step cannot be finished without them."""

    step: int
    participants: str
    template = "step {step} needs {participants}, which had been excluded"


@event("reset")
class CountedTwice(RunEvent):
    """Two replicas hold gradients of the same microbatches, so one of them discards all of its own."""

    step: int
    participant: str
    template = "step {step}: {participant} discards its gradients, as another replica holds some of them"


@event("not-finite", Severity.WARNING)
class MemberGlitched(RunEvent):
    """A member has computed a NaN or an infinite value, which has not left its machine."""

    step: int
    participant: str

    @property
    def sentence(self) -> str:
        """The step counts from 1 here, as it does in `NotFiniteTraced`."""
        return f"step {self.step + 1}: {self.participant} has computed a value that is not finite, and repeats its work"


@event("not-finite", Severity.WARNING)
class InputRefused(RunEvent):
    """A member says that a neighbour has sent it a NaN or an infinite value."""

    step: int
    participant: str
    receiver: str
    template = "step {step}: {receiver} drops a microbatch, because {participant} has sent a value that is not finite"


@event("suspended", Severity.WARNING)
class MemberSuspended(RunEvent):
    """A member is left out for some time, after which it works again by itself."""

    step: int
    participant: str
    commits: int
    template = (
        "step {step}: the values of {participant} are repeatedly not finite, so it gets no work for {commits} commits "
        "unless the run needs it. Check its hardware"
    )


@event("rerouted")
class MicrobatchesRepeated(RunEvent):
    """Microbatches whose gradient was lost at some stage are computed again."""

    step: int
    microbatches: tuple[int, ...]
    template = "step {step}: microbatches {microbatches} are computed again"


@event("slow")
class NoMicrobatchDone(RunEvent):
    """No microbatch was completed within the timeout, so other participants originate those that are left."""

    step: int
    waited: str
    template = "{waited}"


@event("straggler")
class StragglerAvoided(RunEvent):
    """A worker or a link has held up all microbatches in flight, so they take other routes."""

    step: int
    participants: tuple[str, ...]
    """Name and stage of the worker, or of both ends of the link."""
    seconds: float

    @property
    def sentence(self) -> str:
        what = ("the link between " if len(self.participants) > 1 else "") + " and ".join(self.participants)
        return f"step {self.step}: all microbatches have waited for {what} for {self.seconds:.0f} s, and go around it"


@event("averaging")
class AveragingRestarted(RunEvent):
    """An averaging round could not be completed."""

    step: int
    reason: str
    template = "step {step}: averaging starts again: {reason}"


@event("assigned")
class StageAssigned(RunEvent):
    """A participant without a stage is given one."""

    participant: str
    stage: int
    spare: bool

    @property
    def sentence(self) -> str:
        role = "as a spare" if self.spare else "which limits the run"
        return f"{self.participant} is assigned to stage {self.stage}, {role}"


@event("moves", Severity.INFO)
class ReplicaMoved(RunEvent):
    """A replica moves to the slowest stage."""

    participant: str
    """Name and stage until now."""
    stage: int
    before: float
    """Tokens/s of the slowest stage."""
    after: float
    """Tokens/s of the slowest stage, as predicted after the move."""

    @property
    def sentence(self) -> str:
        if self.after <= self.before:
            return f"{self.participant} moves to stage {self.stage}, since others carry its stage"
        gain = f"from {self.before:.0f} to {self.after:.0f} tokens/s"
        return f"{self.participant} moves to stage {self.stage}, which should speed up the slowest stage {gain}"


@event("moves", Severity.INFO)
class ReplicaStandsIn(RunEvent):
    """A replica takes over a stage that has lost all its members."""

    participant: str
    stage: int
    template = "{participant} moves to stage {stage}, which is lost and will be loaded from its newest saved state"


@event("moves", Severity.INFO)
class ReplicaSucceeds(RunEvent):
    """A replica takes over the stage of a participant that wants to leave, and is the last one there."""

    participant: str
    """Name and stage until now."""
    stage: int
    leaver: str
    template = "{participant} moves to stage {stage}, so that {leaver} can leave"


@event("returning")
class RollbackProposed(RunEvent):
    """All replicas of a stage are lost, and the leader proposes to return to an earlier commit."""

    step: int
    commit: int
    stages: tuple[int, ...]

    @property
    def sentence(self) -> str:
        lost = ", ".join(map(str, self.stages))
        repeated = _repeated(self.step - self.commit)
        return f"all replicas of stage {lost} are lost: back from step {self.step} to commit {self.commit}, {repeated}"


@event("disputed", Severity.WARNING)
class ParametersDisputed(RunEvent):
    """Replicas have different parameters, and no majority says which are right."""

    step: int
    difference: str
    commit: int | None
    """The commit to which the leader proposes to return; None if there is none."""

    @property
    def sentence(self) -> str:
        then = f"The run returns to commit {self.commit}, at which they agreed"
        if self.commit is None:
            then = "There is no snapshot left to return to, so one of them is believed, possibly the wrong one"
        return f"step {self.step}: {self.difference}. {then}. Check the memory of their machines"


@event("overdue")
class MicrobatchOverdue(RunEvent):
    """A microbatch is not back in time, and is sent to other replicas."""

    participant: str
    microbatch: int
    waited: str
    """What was awaited, from whom and how long."""
    template = "{waited}"


@event("view")
class ViewChanged(RunEvent):
    """A decision has changed who votes."""

    view: int
    """Number of the committed view."""
    members: int
    left: tuple[str, ...]
    """Names of members that are out of the view."""
    joined: tuple[str, ...]
    stages: tuple[int, ...] = ()
    """The stages of the members that have joined, in their order."""

    @property
    def sentence(self) -> str:
        parts = [f"without {', '.join(self.left)}"] if self.left else []
        parts += [f"with {', '.join(self.joined)}"] if self.joined else []
        return f"view {self.view} of {self.members} members: {' and '.join(parts) or 'unchanged'}"


@event("returned")
class RolledBack(RunEvent):
    """A decision returns the run to an earlier commit."""

    step: int
    commit: int

    @property
    def sentence(self) -> str:
        repeated = _repeated(self.step - self.commit)
        return f"the run returns from step {self.step} to commit {self.commit}: {repeated}"


@event("work-resumed", Severity.INFO)
class WorkResumed(RunEvent):
    """A suspension is over."""

    step: int
    participant: str
    template = "{participant} gets work again from step {step} on"
