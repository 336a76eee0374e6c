"""Run events of one participant's process: how it takes part, and what it refuses."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from actors.run_events.base import RunEvent, Severity


@dataclass(frozen=True)
class ProcessRestarted(RunEvent):
    """A new process of a participant that was in the run before."""

    kind: ClassVar[str] = "restart"
    participant: str

    @property
    def sentence(self) -> str:
        """Name the participant."""
        return f"{self.participant} has restarted and joins the run again"


@dataclass(frozen=True)
class StageRequested(RunEvent):
    """A participant without a stage joins the run."""

    kind: ClassVar[str] = "joining"
    participant: str

    @property
    def sentence(self) -> str:
        """Name the participant."""
        return f"{self.participant} joins the run and asks for a stage"


@dataclass(frozen=True)
class StageServed(RunEvent):
    """A participant begins to serve a stage that the run has given it."""

    kind: ClassVar[str] = "serves"
    participant: str
    stage: int
    first_layer: int
    last_layer: int
    """One past the last decoder block."""

    @property
    def sentence(self) -> str:
        """Name the stage and its layers."""
        return f"{self.participant} serves stage {self.stage} (layers {self.first_layer} to {self.last_layer - 1})"


@dataclass(frozen=True)
class CorpusUnreadable(RunEvent):
    """A participant cannot read the run's corpus: it serves its stage, but originates no microbatches."""

    kind: ClassVar[str] = "data"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    reason: str

    @property
    def sentence(self) -> str:
        """Name the error."""
        return f"{self.participant} cannot read the corpus: {self.reason}"


@dataclass(frozen=True)
class RendezvousUnusable(RunEvent):
    """A participant cannot read or write the file with the run's addresses."""

    kind: ClassVar[str] = "rendezvous"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    reason: str

    @property
    def sentence(self) -> str:
        """Name the error."""
        return f"{self.participant} cannot use the file of addresses (mesh.rendezvous): {self.reason.rstrip('.')}"


@dataclass(frozen=True)
class AddressChanged(RunEvent):
    """Others see a participant at another address than before."""

    kind: ClassVar[str] = "address"
    participant: str
    address: str

    @property
    def sentence(self) -> str:
        """Name the address."""
        return f"{self.participant} has a new address: {self.address}"


@dataclass(frozen=True)
class LanUnusable(RunEvent):
    """A participant cannot use multicast DNS."""

    kind: ClassVar[str] = "lan"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    reason: str

    @property
    def sentence(self) -> str:
        """Name the error."""
        needs = "mesh.lan_discovery needs IPv4 and `pip install 'tessera-train[lan]'`"
        return f"{self.participant} cannot search its local network: {self.reason}. {needs}"


@dataclass(frozen=True)
class MessageRefused(RunEvent):
    """A message or a connection was refused, and changed nothing."""

    kind: ClassVar[str] = "refused"
    severity: ClassVar[Severity] = Severity.WARNING
    reason: str
    """Under which it is counted."""
    detail: str

    @property
    def sentence(self) -> str:
        """Give the reason and what exactly was wrong."""
        return f"{self.reason}: {self.detail}"


@dataclass(frozen=True)
class MessageDropped(RunEvent):
    """A message was not sent, although its link is up. The protocol repeats what matters."""

    kind: ClassVar[str] = "unsent"
    severity: ClassVar[Severity] = Severity.WARNING
    receiver: str
    count: int
    """Messages for it that were dropped since its link formed."""
    reason: str

    @property
    def sentence(self) -> str:
        """Name the peer and the limit."""
        return f"a message for {self.receiver} was dropped ({self.count:,} so far): {self.reason}"


@dataclass(frozen=True)
class PeerSlowed(RunEvent):
    """A peer sends so many messages that it floods this participant, or has a fault."""

    kind: ClassVar[str] = "slowed"
    severity: ClassVar[Severity] = Severity.WARNING
    sender: str
    messages_per_s: int
    """Messages that are handled in a second."""

    @property
    def sentence(self) -> str:
        """Name the peer."""
        return f"{self.sender} sends more than {self.messages_per_s:,} messages a second, so they are read more slowly"


@dataclass(frozen=True)
class StateInDoubt(RunEvent):
    """An error has interrupted a participant while it changed its state. Its process restarts from what is on disk."""

    kind: ClassVar[str] = "broken"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    handled: str
    """What it handled: a message and its sender, or an event of its own."""
    error: str

    @property
    def sentence(self) -> str:
        """Name the message, its sender and the error."""
        return f"{self.participant} restarts, because it could not handle {self.handled}: {self.error}"


@dataclass(frozen=True)
class CorpusDiffers(RunEvent):
    """A participant has another corpus, tokenizer or division into samples than the run."""

    kind: ClassVar[str] = "data"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    fingerprint: str
    """Of its data."""
    expected: str
    """Of the run's data."""

    @property
    def sentence(self) -> str:
        """Name both fingerprints."""
        return f"{self.participant} has data with the fingerprint {self.fingerprint}, but the run's is {self.expected}"


@dataclass(frozen=True)
class CorpusMissing(RunEvent):
    """A participant does not have the run's corpus, for whatever reason."""

    kind: ClassVar[str] = "data"
    severity: ClassVar[Severity] = Severity.INFO
    participant: str

    @property
    def sentence(self) -> str:
        """Say what it does not do."""
        return f"{self.participant} does not have the run's corpus: it computes, but originates no microbatches"


@dataclass(frozen=True)
class StateDropped(RunEvent):
    """A participant's shards, and the state in them, are gone. Others are being built."""

    kind: ClassVar[str] = "shards"
    participant: str
    reason: str
    planned: bool = False
    """The run has given the participant another stage, or returned to an earlier commit."""

    @property
    def sentence(self) -> str:
        """Give the reason."""
        return self.reason


@dataclass(frozen=True)
class ShardsSlow(RunEvent):
    """Shards do not answer in time, but hold the only state of their stage, so they are not restarted."""

    kind: ClassVar[str] = "slow"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    waited: str
    """What was awaited and how long."""

    @property
    def sentence(self) -> str:
        """Say what was awaited."""
        return f"{self.waited}; no other replica holds this stage, so its shards get more time"


@dataclass(frozen=True)
class PeerUnreachable(RunEvent):
    """A participant is held dead, or has left without a notice."""

    kind: ClassVar[str] = "lost"
    peer: str
    """Name and stage."""
    reason: str

    @property
    def sentence(self) -> str:
        """Name the peer and the reason."""
        return f"{self.peer}: {self.reason}"


@dataclass(frozen=True)
class LeaveAnnounced(RunEvent):
    """A participant asks the others to let it leave."""

    kind: ClassVar[str] = "leaving"
    participant: str
    reason: str

    @property
    def sentence(self) -> str:
        """Give the reason."""
        return f"{self.participant} wants to leave: {self.reason}"


@dataclass(frozen=True)
class JoinDenied(RunEvent):
    """A member has denied this participant a stage or a state."""

    kind: ClassVar[str] = "denied"
    member: str
    """Name and stage."""
    reason: str

    @property
    def sentence(self) -> str:
        """Give the reason."""
        return f"{self.member} says: {self.reason}"


@dataclass(frozen=True)
class RoomAwaited(RunEvent):
    """The machine of a participant has no room for its shards: another program has taken it."""

    kind: ClassVar[str] = "room"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    needs: str
    """CPUs and GPUs of its shards."""
    timeout_s: float

    @property
    def sentence(self) -> str:
        """Say what is missing, and for how long it is awaited."""
        return f"{self.participant} waits up to {self.timeout_s:g} s until its machine has {self.needs} free"


@dataclass(frozen=True)
class ParticipantEnded(RunEvent):
    """The run has ended for one participant, and the others continue."""

    kind: ClassVar[str] = "lost"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    reason: str

    @property
    def sentence(self) -> str:
        """Name the participant, and give its reason."""
        return f"the run continues without {self.participant}, which has ended: {self.reason}"


@dataclass(frozen=True)
class ClaimRefused(RunEvent):
    """A participant says something that it cannot know, or that cannot be true."""

    kind: ClassVar[str] = "refused"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    """Name and stage."""
    message: str
    """Class of the message."""
    reason: str

    @property
    def sentence(self) -> str:
        """Name the participant, and say what is wrong."""
        return f"a message of {self.participant} is ignored ({self.message}): {self.reason}"
