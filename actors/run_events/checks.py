"""Run events about members whose work is found wrong, or is disputed.

To check a member, a *witness* orders other replicas of its stage, the *twins*, to recompute one of its microbatches.
With enough signed evidence the member is *convicted*, which removes it until the owner pardons it. Otherwise the
dispute is only reported. A *part* is one replica's contribution to its stage's average.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("convicted", Severity.WARNING)
class MemberConvicted(RunEvent):
    """A decision has removed a member by signed evidence of wrong work."""

    step: int
    name: str
    peer_id: str
    grounds: str
    template = "{name} is removed for good, and its work in step {step} does not count: {grounds}"


@event("pardoned", Severity.INFO)
class MemberPardoned(RunEvent):
    """A decision has lifted a conviction, as the run's owner has ordered."""

    name: str
    peer_id: str
    template = "the owner has pardoned {name}, who may take part again"


@event("work-disputed", Severity.ERROR)
class WorkDisputed(RunEvent):
    """Twins disagree with a member, but they are too few to convict it."""

    step: int
    name: str
    others: tuple[str, ...]
    """Names of the twins."""
    witness: str
    template = (
        "{witness} reports in step {step} that {name} and {others} get different results from a microbatch, and no "
        "further replica can decide: add one to their stage, or revoke the one that you do not trust"
    )


@event("work-disputed", Severity.ERROR)
class PartDisputed(WorkDisputed):
    """Two parts differ far more in size than honest ones usually do, and nothing proves why."""

    template = (
        "{witness} reports in step {step} that the parts of {name} and {others} in their average differ greatly in "
        "size, and no third replica can decide: unless the loss had a spike, revoke the one that you do not trust"
    )


@event("work-disputed", Severity.ERROR)
class RoundDisputed(WorkDisputed):
    """A member's later local steps keep giving unrelated results, or it claims some before it can have taken any."""

    template = (
        "{witness} reports in step {step} that the local steps of {name} do not fit those of {others}. Nothing can "
        "prove who is right, because their weights differ: if the loss suffers, revoke the one that you do not trust"
    )


@event("part-refused", Severity.WARNING)
class PartRefused(RunEvent):
    """A replica's part of an average does not fit those of the others."""

    step: int
    participant: str
    """Name and stage."""
    template = "the part of {participant} in the average of step {step} has an unusual size; others compute it again"
