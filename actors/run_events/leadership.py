"""Run events of leaders and quorums: leaders that change, steps that pause, voters that are removed."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("leader")
class LeaderChanged(RunEvent):
    """Another voter takes over a step under way."""

    participant: str
    step: int
    ballot: int
    template = "{participant} takes over the lead of step {step} (ballot {ballot})"


@event("resigned")
class LeaderSteppedDown(RunEvent):
    """A leader is stuck, and lets another voter try."""

    participant: str
    step: int
    reason: str
    template = "{participant} steps down as leader of step {step}: {reason}"


@event("liar", Severity.WARNING)
class LiarRemoved(RunEvent):
    """A leader has made two proposals with one ballot, and its signatures prove it."""

    participant: str
    """Name and stage."""
    template = "{participant} is removed for good: as the leader, it has proposed different decisions to others"


@event("adopted")
class ProposalAdopted(RunEvent):
    """A new leader proposes what an earlier one had proposed, as that may be decided already."""

    participant: str
    slot: int
    template = "{participant} repeats the earlier proposal for slot {slot}, which may have been accepted"


@event("paused")
class StepPaused(RunEvent):
    """The leader cannot continue a step."""

    step: int
    cause: str
    """The cause in a word or two, for programs: a value of `PauseReason`."""
    reason: str
    template = "step {step} is paused: {reason}"


@event("resumed")
class StepResumed(RunEvent):
    """The leader continues a step that was paused."""

    step: int
    template = "step {step} continues"


@event("paused")
class QuorumLost(RunEvent):
    """A voter cannot reach a quorum."""

    participant: str
    reason: str
    template = "{participant} reaches no quorum: {reason}"


@event("resumed")
class QuorumRegained(RunEvent):
    """A voter reaches a quorum again."""

    participant: str
    template = "{participant} reaches a quorum again"


@event("dismissed", Severity.WARNING)
class VotersRemoved(RunEvent):
    """The run's owner has removed lost voters, so that the others form a quorum."""

    voters: tuple[str, ...]
    """The names of the removed voters."""
    remaining: int
    template = "the run no longer waits for {voters}, and goes on with {remaining} of its participants"


@event("refused", Severity.WARNING)
class RemovalRefused(RunEvent):
    """A request to remove voters has no effect."""

    reason: str
    template = "a request to remove lost participants is refused: {reason}"


@event("refused", Severity.WARNING)
class ProposalRefused(RunEvent):
    """A member does not vote for a decision that breaks the rules."""

    leader: str
    """Name and stage."""
    reason: str
    template = "a proposal of {leader} is refused: {reason}"


@event("refused", Severity.WARNING)
class DecisionRefused(RunEvent):
    """A participant reports a decision that no quorum has signed."""

    participant: str
    """Name and stage."""
    slot: int
    template = "{participant} reports a decision for slot {slot} that no quorum has signed: it is ignored"
