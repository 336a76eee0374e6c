"""Run events that a participant reports about itself and its peers.

They cover joining and leaving, its access to the training data (the *corpus*), messages that it refuses or drops, its
shards with their devices and memory, and its direct links.
"""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("restart")
class ProcessRestarted(RunEvent):
    """A new process of a participant that was in the run before."""

    participant: str
    template = "{participant} has restarted and joins the run again"


@event("joining")
class StageRequested(RunEvent):
    """A participant without a stage joins the run."""

    participant: str
    template = "{participant} joins the run and asks for a stage"


@event("serves")
class StageServed(RunEvent):
    """A participant begins to serve a stage that the run has given it."""

    participant: str
    stage: int
    first_layer: int
    last_layer: int
    """One past the last decoder block."""

    @property
    def sentence(self) -> str:
        return f"{self.participant} serves stage {self.stage} (layers {self.first_layer} to {self.last_layer - 1})"


@event("data", Severity.WARNING)
class CorpusUnreadable(RunEvent):
    """A participant cannot read the run's corpus: it serves its stage, but originates no microbatches."""

    participant: str
    reason: str
    template = "{participant} cannot read the corpus: {reason}"


@event("address")
class AddressChanged(RunEvent):
    """Others see a participant at another address than before."""

    participant: str
    address: str
    template = "{participant} has a new address: {address}"


@event("lan", Severity.WARNING)
class LanUnusable(RunEvent):
    """A participant cannot use multicast DNS."""

    participant: str
    reason: str

    @property
    def sentence(self) -> str:
        needs = "mesh.lan_discovery needs IPv4 and `pip install 'tessera-train[lan]'`"
        return f"{self.participant} cannot search its local network: {self.reason}. {needs}"


@event("refused", Severity.WARNING)
class MessageRefused(RunEvent):
    """A message or a connection was refused, and changed nothing."""

    reason: str
    """The reason under which the refusal is counted."""
    detail: str
    template = "{reason}: {detail}"


@event("unsent", Severity.WARNING)
class MessageDropped(RunEvent):
    """A message was not sent, although its link is up. The protocol repeats what matters."""

    receiver: str
    count: int
    """Messages for it that were dropped since its link formed."""
    reason: str
    template = "a message for {receiver} was dropped ({count:,} so far): {reason}"


@event("slowed", Severity.WARNING)
class PeerSlowed(RunEvent):
    """A peer sends so many messages that it floods this participant, or has a fault."""

    sender: str
    messages_per_s: int
    """Messages that are handled per second."""
    template = "{sender} sends more than {messages_per_s:,} messages per second, so they are read more slowly"


@event("broken", Severity.WARNING)
class StateInDoubt(RunEvent):
    """An error has interrupted a participant while it changed its state. Its process restarts from what is on disk."""

    participant: str
    handled: str
    """What it handled: a message and its sender, or an event of its own."""
    error: str
    template = "{participant} restarts, because it could not handle {handled}: {error}"


@event("data", Severity.WARNING)
class CorpusDiffers(RunEvent):
    """A participant has another corpus, tokenizer or division into samples than the run."""

    participant: str
    fingerprint: str
    """The fingerprint of its data."""
    expected: str
    """The fingerprint of the run's data."""
    template = "{participant} has data with the fingerprint {fingerprint}, but the run's is {expected}"


@event("data", Severity.INFO)
class CorpusReadable(RunEvent):
    """The corpus has been opened late, or its store works again."""

    participant: str
    template = "{participant} can read the corpus now"


@event("data", Severity.INFO)
class CorpusMissing(RunEvent):
    """A participant does not have the run's corpus, as is usual for guests. Other events report a wrong one."""

    participant: str
    template = "{participant} gets its token ids from other participants, so it needs no copy of the run's text"


@event("shards")
class StateDropped(RunEvent):
    """A participant's shards, and the state in them, are gone. Others are being built."""

    participant: str
    reason: str
    planned: bool = False
    """The run has given the participant another stage, or returned to an earlier commit."""
    overdue: bool = False
    """The shards have missed a deadline. The new ones get twice the time."""
    after_error: bool = False
    """The shards have raised an exception, which has an event of its own."""
    template = "{reason}"


@event("slow", Severity.WARNING)
class ShardsSlow(RunEvent):
    """Shards do not answer in time, but hold the only state of their stage, so they are not restarted."""

    participant: str
    waited: str
    """What was awaited and how long."""
    template = "{waited}; no other replica holds this stage, so its shards get more time"


@event("lost")
class PeerUnreachable(RunEvent):
    """A participant is held dead, or has left without a notice."""

    peer: str
    """Name and stage."""
    reason: str
    template = "{peer}: {reason}"


@event("leaving")
class LeaveAnnounced(RunEvent):
    """A participant asks the others to let it leave."""

    participant: str
    reason: str
    template = "{participant} wants to leave: {reason}"


@event("denied")
class JoinDenied(RunEvent):
    """A member has denied this participant a stage or a state."""

    member: str
    """Name and stage."""
    reason: str
    template = "{member} says: {reason}"


@event("room", Severity.WARNING)
class RoomAwaited(RunEvent):
    """The machine of a participant has no room for its shards: another program has taken it."""

    participant: str
    needs: str
    """CPUs and GPUs of its shards."""
    timeout_s: float
    template = "{participant} waits up to {timeout_s:g} s until its machine has {needs} free"


@event("lost", Severity.WARNING)
class ParticipantEnded(RunEvent):
    """The run has ended for one participant, and the others continue."""

    participant: str
    reason: str
    template = "the run continues without {participant}, which has ended: {reason}"


@event("refused", Severity.WARNING)
class ClaimRefused(RunEvent):
    """A participant says something that it cannot know, or that cannot be true."""

    participant: str
    """Name and stage."""
    message: str
    """Class of the message."""
    reason: str
    template = "a message of {participant} is ignored ({message}): {reason}"


@event("devices", Severity.INFO)
class DevicesChosen(RunEvent):
    """A participant's shards are built."""

    participant: str
    devices: str
    """The names of the devices, and the dtype that they compute with."""
    advice: str = ""

    @property
    def sentence(self) -> str:
        return f"{self.participant} computes on {self.devices}" + (f"; {self.advice}" if self.advice else "")


@event("devices", Severity.WARNING)
class Bf16Emulated(RunEvent):
    """A card without tensor cores for bf16 computes with that type."""

    participant: str
    device: str
    template = "{device} of {participant} only emulates bf16, which is slow and takes more memory. Use local.dtype=auto"


@event("memory", Severity.WARNING)
class CheckpointingTurnedOn(RunEvent):
    """A pass has run out of memory, so the participant's next shards recompute their activations."""

    participant: str
    template = "{participant} ran out of memory, and continues with local.activation_checkpointing=true"


@event("memory", Severity.WARNING)
class SlowerThanPlanned(RunEvent):
    """A participant's shards lack the memory for their fastest way to compute."""

    participant: str
    reason: str
    """What is lacking, and what that costs."""
    template = "{participant} {reason}"


@event("processors", Severity.WARNING)
class ProcessorsShort(RunEvent):
    """A participant's processes wait for a processor longer than they run. Each process reports it once."""

    participant: str
    machine: str
    """Equal for the participants of one machine, so that a user reads it once for each."""
    template = (
        "the machine of {participant} is short of processors, which slows the run down: end other programs or "
        "participants there"
    )


@event("processors")
class ProcessorWait(RunEvent):
    """The sums of a shortage so far. They are reported ever more rarely, and each replaces the one before."""

    participant: str
    short_s: float
    """Time in which its machine was short of processors."""
    waited_s: float
    """The part of `short_s` in which the participant was ready to run and had no processor."""
    template = "{participant} has waited for a processor for {waited_s:.1f} of {short_s:.1f} s"


@event("direct-links")
class DirectLinksFormed(RunEvent):
    """The first direct link of a participant has passed its test."""

    participant: str
    template = "{participant} exchanges tensors over direct links"


@event("no-direct-link", Severity.WARNING)
class DirectLinkFailed(RunEvent):
    """A participant's ranks cannot pull from those of a peer, or from any if that is empty."""

    participant: str
    peer: str
    reason: str

    @property
    def sentence(self) -> str:
        link = f"link to {self.peer}" if self.peer else "links"
        return f"{self.participant} has no direct {link}, so tensors take the slower, encrypted way: {self.reason}"
