"""Events of the membership protocol: members that join, leave and die, and views that differ."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from actors.run_events.base import RunEvent, Severity

MAX_NAMES = 8
"""Names that a sentence lists."""


@dataclass(frozen=True)
class MemberJoined(RunEvent):
    """A member came into this participant's view, for the first time or again."""

    kind: ClassVar[str] = "joined"
    name: str
    peer_id: str
    incarnation: int
    returned: bool
    """It had been declared dead or had left."""

    @property
    def sentence(self) -> str:
        """Who joined."""
        return f"{self.name} is back with incarnation {self.incarnation}" if self.returned else f"{self.name} joined"


@dataclass(frozen=True)
class MemberLeft(RunEvent):
    """A member announced that it leaves."""

    kind: ClassVar[str] = "left"
    name: str
    peer_id: str

    @property
    def sentence(self) -> str:
        """Who left."""
        return f"{self.name} left"


@dataclass(frozen=True)
class InvitationRevoked(RunEvent):
    """The run's owner has taken an invitation back."""

    kind: ClassVar[str] = "revoked"
    name: str

    @property
    def sentence(self) -> str:
        """Who may not take part."""
        return f"{self.name} may not take part any more: the run's owner has revoked its invitation"


@dataclass(frozen=True)
class RevocationRefused(RunEvent):
    """The run keeps no more revocations."""

    kind: ClassVar[str] = "refused"
    severity: ClassVar[Severity] = Severity.ERROR
    name: str
    limit: int

    @property
    def sentence(self) -> str:
        """Who may still take part, and the remedy."""
        return (
            f"{self.name} is not revoked: a run keeps at most {self.limit:,} revocations. "
            "Resume it from a checkpoint, with new tickets"
        )


@dataclass(frozen=True)
class MemberDied(RunEvent):
    """A member was declared dead."""

    kind: ClassVar[str] = "dead"
    name: str
    peer_id: str
    incarnation: int
    refused: bool
    """Its machine refused connections, so the process is not running."""
    declared_by: str
    """Name of the member that declared it dead."""

    @property
    def sentence(self) -> str:
        """Who died, why, and who says so."""
        why = "its machine refuses connections" if self.refused else "it does not answer"
        return f"{self.name} is dead: {why} (declared by {self.declared_by}, incarnation {self.incarnation})"


@dataclass(frozen=True)
class MemberDoubted(RunEvent):
    """A member has repeatedly declared others dead that were not."""

    kind: ClassVar[str] = "doubted"
    severity: ClassVar[Severity] = Severity.WARNING
    accuser: str
    peer_id: str

    @property
    def sentence(self) -> str:
        """Who was wrong, and what follows."""
        return f"{self.accuser} has declared members dead that were not; what it says about others is checked first"


@dataclass(frozen=True)
class FailureRefuted(RunEvent):
    """Another member suspected this participant or declared it dead, and it refuted that."""

    kind: ClassVar[str] = "refuted"
    reported_by: str
    """Name of the other member."""
    declared_dead: bool
    """False: only suspected."""

    @property
    def sentence(self) -> str:
        """Who was wrong about this participant."""
        claim = "declared this participant dead" if self.declared_dead else "suspected this participant"
        return f"{self.reported_by} {claim}, which refuted it"


@dataclass(frozen=True)
class IncarnationRaised(RunEvent):
    """Other members remembered an incarnation of this identity that its process did not know."""

    kind: ClassVar[str] = "incarnation"
    known: int
    """The incarnation that they remembered."""

    @property
    def sentence(self) -> str:
        """Why the incarnation jumped."""
        return f"other members know incarnation {self.known} of this participant, so it continues above that"


@dataclass(frozen=True)
class MemberProbed(RunEvent):
    """Another part of the participant reported a possible failure, so the member is probed at once."""

    kind: ClassVar[str] = "hint"
    name: str
    peer_id: str
    reason: str

    @property
    def sentence(self) -> str:
        """Who is probed, and why."""
        return f"{self.name} is probed at once: {self.reason}"


@dataclass(frozen=True)
class PartitionDetected(RunEvent):
    """Many members stopped answering at the same time: the network is probably partitioned."""

    kind: ClassVar[str] = "partition"
    severity: ClassVar[Severity] = Severity.WARNING
    silent: tuple[str, ...]
    """Names of the members that do not answer."""
    reachable: int
    """Members on this side, this participant included."""

    @property
    def sentence(self) -> str:
        """How many are on which side."""
        names = ", ".join(self.silent[:MAX_NAMES]) + (", ..." if len(self.silent) > MAX_NAMES else "")
        total = len(self.silent) + self.reachable
        return (
            f"{len(self.silent)} of {total} members stopped answering together ({names}): the network is probably "
            f"partitioned; {self.reachable} members are on this side and keep trying to reach the others"
        )


@dataclass(frozen=True)
class PartitionHealed(RunEvent):
    """All members behind a partition are back in the view."""

    kind: ClassVar[str] = "healed"
    severity: ClassVar[Severity] = Severity.INFO
    seconds: float
    """Since the partition was detected."""

    @property
    def sentence(self) -> str:
        """How long it took."""
        return f"all members are back {self.seconds:.0f} s after the partition was detected"


@dataclass(frozen=True)
class ViewDiverged(RunEvent):
    """The view of another member stays different from this participant's, in spite of push-pulls."""

    kind: ClassVar[str] = "view-split"
    severity: ClassVar[Severity] = Severity.WARNING
    name: str
    peer_id: str
    seconds: float
    """Since the difference was first seen."""
    their_hash: str
    our_hash: str

    @property
    def sentence(self) -> str:
        """Whose view differs, and what to do."""
        return (
            f"the view of {self.name} has differed for {self.seconds:.0f} s (hash {self.their_hash} there, "
            f"{self.our_hash} here); compare `tessera status` of both"
        )
