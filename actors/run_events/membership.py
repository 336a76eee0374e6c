"""Events of the membership protocol: members that join, leave and die, and views that differ.

The protocol is gossip in the style of SWIM. Members probe each other, *suspect* one that does not answer, and later
declare it dead. A member *refutes* that by raising its *incarnation*, a counter of its own. In a *push-pull*, two
members exchange their whole lists. A *view* here is one participant's own list of members, not the decided one.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event

MAX_NAMES = 8
"""The most names that a sentence lists."""


@event("joined")
class MemberJoined(RunEvent):
    """A member came into this participant's view, for the first time or again."""

    name: str
    peer_id: str
    incarnation: int
    returned: bool
    """Whether the member had been declared dead or had left."""

    @property
    def sentence(self) -> str:
        return f"{self.name} is back with incarnation {self.incarnation}" if self.returned else f"{self.name} joined"


@event("left")
class MemberLeft(RunEvent):
    """A member announced that it leaves."""

    name: str
    peer_id: str
    template = "{name} left"


@event("revoked")
class InvitationRevoked(RunEvent):
    """The run's owner has taken an invitation back."""

    name: str
    template = "{name} may not take part any more: the run's owner has revoked its invitation"


@event("refused", Severity.ERROR)
class RevocationRefused(RunEvent):
    """The run keeps no more revocations."""

    name: str
    limit: int
    template = (
        "{name} is not revoked: a run keeps at most {limit:,} revocations. Resume it from a checkpoint, with new "
        "tickets"
    )


@event("dead")
class MemberDied(RunEvent):
    """A member was declared dead."""

    name: str
    peer_id: str
    incarnation: int
    refused: bool
    """Whether the member's machine refused connections, which means that the process is not running."""
    declared_by: str
    """Name of the member that declared it dead."""

    @property
    def sentence(self) -> str:
        why = "its machine refuses connections" if self.refused else "it does not answer"
        return f"{self.name} is dead: {why} (declared by {self.declared_by}, incarnation {self.incarnation})"


@event("doubted", Severity.WARNING)
class MemberDoubted(RunEvent):
    """A member has repeatedly declared others dead that were not."""

    accuser: str
    peer_id: str
    template = "{accuser} has declared members dead that were not; what it says about others is checked first"


@event("refuted")
class FailureRefuted(RunEvent):
    """Another member suspected this participant or declared it dead, and it refuted that."""

    reported_by: str
    """Name of the other member."""
    declared_dead: bool
    """Whether the member had been declared dead; False if it was only suspected."""

    @property
    def sentence(self) -> str:
        claim = "declared this participant dead" if self.declared_dead else "suspected this participant"
        return f"{self.reported_by} {claim}, which refuted it"


@event("incarnation")
class IncarnationRaised(RunEvent):
    """Other members remembered an incarnation of this identity that its process did not know."""

    known: int
    """The incarnation that they remembered."""
    template = "other members know incarnation {known} of this participant, so it continues above that"


@event("hint")
class MemberProbed(RunEvent):
    """Another part of the participant reported a possible failure, so the member is probed at once."""

    name: str
    peer_id: str
    reason: str
    template = "{name} is probed at once: {reason}"


@event("partition", Severity.WARNING)
class PartitionDetected(RunEvent):
    """Many members stopped answering at the same time: the network is probably partitioned."""

    silent: tuple[str, ...]
    """Names of the members that do not answer."""
    reachable: int
    """Members on this side, this participant included."""

    @property
    def sentence(self) -> str:
        names = ", ".join(self.silent[:MAX_NAMES]) + (", ..." if len(self.silent) > MAX_NAMES else "")
        total = len(self.silent) + self.reachable
        return (
            f"{len(self.silent)} of {total} members stopped answering together ({names}): the network is probably "
            f"partitioned; {self.reachable} members are on this side and keep trying to reach the others"
        )


@event("healed", Severity.INFO)
class PartitionHealed(RunEvent):
    """All members behind a partition are back in the view."""

    seconds: float
    """The time since the partition was detected."""
    template = "all members are back {seconds:.0f} s after the partition was detected"


@event("view-split", Severity.WARNING)
class ViewDiverged(RunEvent):
    """The view of another member stays different from this participant's, in spite of push-pulls."""

    name: str
    peer_id: str
    seconds: float
    """The time since the difference was first seen."""
    their_hash: str
    our_hash: str
    template = (
        "the view of {name} has differed for {seconds:.0f} s (hash {their_hash} there, {our_hash} here); compare "
        "`tessera status` of both"
    )
