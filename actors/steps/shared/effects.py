"""Effects: the actions that the step protocol asks its caller to carry out, in order.

The protocol does no I/O itself. `StepProtocol.handle` returns these values, and the participant sends the messages,
drives its shards and writes to disk. A result comes back as one of the events in `events.py`, which each docstring
names. An effect's `number` is repeated in its answer, so that a stale answer can be recognised.

The usual sequences of effects for the shards are:

    a step                    Compute for each pass, ExportGradient, ApplyUpdate
    with direct links         also FetchTensor before a pass, and AverageGradient before the update
    with local steps          also InnerStep between the steps of a round
    catching up               ExportState at a provider; StoreChunk for each chunk and LoadState at the joiner
    with direct links         Lend at the provider; LoadState and BorrowAverage at the joiner
    a checkpoint              SavePart at each writer, FinalizeStage for each stage, CommitCheckpoint once

A replica has *counted* a microbatch once it has added its gradient. A *handle* stands for a tensor on a device.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from actors.run_events.base import RunEvent
from actors.steps.consensus.acceptor_state import AcceptorState
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.details import Details
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.shared.arrays import Chunk, Float32, KeptGradient
from actors.steps.shared.endpoints import Endpoint
from actors.steps.shared.shard_jobs import Job, Payload, Tensors, TokensOf
from checkpoint.format.holdings import Holding
from sharding.plan.named_sums import LoadSigns
from sharding.plan.steering import Change

EVERYONE = "*"
"""In place of a receiver: all other members of a large mesh. `Forwarder` turns it into messages to some."""


@dataclass(frozen=True)
class Send:
    """Send a message to another participant."""

    to: str
    message: object
    payload: Payload = ()


@dataclass(frozen=True)
class Compute:
    """Compute a job on the shards; answered by `Computed`."""

    job: Job


@dataclass(frozen=True)
class Recompute:
    """Compute another replica's pass again, uncounted; answered by `Recomputed`. Tensors that a pass lacks are ()."""

    number: int
    """Differs from that of all other requests of this participant."""
    step: int
    index: int
    given: Payload
    """The stage's input."""
    sent: Tensors
    """The activation that the other replica has made of it."""
    gradient: Tensors
    """The gradient that has come back."""
    returned: Tensors
    """The other replica's gradient of the input."""
    seed: bytes
    """The seed of the random projections."""
    common: bool = True
    """With the weights of the last commit, even if this replica has taken inner steps since."""
    perturbed: bool = False
    """With a little noise, as another machine's rounding adds."""
    given_digest: bytes = b""
    """The hash that token ids from the corpus must have, if any. If they do not, the results are not numbers."""


@dataclass(frozen=True)
class Cheat:
    """Fault injection: the shards do wrong work from now on."""

    lie: str
    """One of `fault_schedule.WRONG_WORK`, or `Lie.NAN`, which spoils only one pass."""


@dataclass(frozen=True)
class Steer:
    """Give the shards all changes of the run's settings. New shards get them before any work. No event answers it."""

    changes: tuple[Change, ...]


@dataclass(frozen=True)
class PartRounding:
    """How a replica is going to round its part of an average. A GPU may do that while it exports the part."""

    replicas: int
    """The number of replicas for which the chunks are cut."""
    key: tuple[int, int]
    size: int
    """The bytes of the chunks that a GPU rounds: `AverageFormat.card_bytes`."""


@dataclass(frozen=True)
class ExportGradient:
    """Export the accumulated gradient from the shards; answered by `GradientExported`."""

    step: int
    number: int
    """Differs from that of all other requests of this participant."""
    alone: bool = False
    """No other participant needs the values, so a `KeptGradient` may take their place."""
    length: int = 1
    """Steps of the round that begins with `step`. With local steps, the change of the weights is exported."""
    rounding: PartRounding | None = None
    stays: bool = False
    """The values stay on the devices for an `AverageGradient`. A `KeptGradient` tells their size."""


@dataclass(frozen=True)
class InnerStep:
    """Update this replica's own weights with the gradients that it has counted since the last such step."""

    step: int
    """The step whose learning rate is used."""
    drops_rest: bool = False
    """Whether the microbatches up to this step that still wait for their gradients are given up."""


@dataclass(frozen=True)
class Discard:
    """Discard the gradients, inner steps and stashed activations since the last commit."""

    forgets_moments: bool = False
    """Whether the inner optimizer forgets its moments even if it has taken no step since."""


@dataclass(frozen=True)
class ExportState:
    """Let other replicas fetch the shards' state, from a file on the local disk, while training continues; answered by
    `StateExported` or `StateNotExported`."""

    commit: int
    is_live: bool = False
    """Whether it is read only until the next update, so that the shards need not write it."""
    timeline: int | None = None
    """The timeline of the commit, if the file should also be kept as its snapshot."""


@dataclass(frozen=True)
class ReadTokens:
    """Read a microbatch from the corpus's store; answered by `TokensRead`, unless there is a `TokensUnreadable`."""

    tokens: TokensOf


@dataclass(frozen=True)
class StoreChunk:
    """Write a fetched chunk of a state to the local disk if its hash is right; answered by `ChunkStored`."""

    commit: int
    chunk: int
    chunk_size: int
    """Elements of all chunks but the last."""
    digest: bytes
    """The hash that it should have."""
    values: Float32
    peer: str
    """The replica that sent it."""


@dataclass(frozen=True)
class LoadState:
    """Load a state whose chunks are all stored into the shards; answered by `StateLoaded` or `StateNotLoaded`."""

    commit: int
    lender: str = ""
    """The peer from which they pull it over a direct link instead."""
    is_checksum: bool = False
    """See `HashParameters`."""
    helpers: tuple[str, ...] = ()
    """The replicas that were asked to share that state, beside the lender. The load does not depend on them."""


@dataclass(frozen=True)
class OpenWeights:
    """Hash the stage's frozen weights, so that other replicas can fetch them; answered by `WeightsOpened`."""


@dataclass(frozen=True)
class StoreWeights:
    """Write a fetched chunk of frozen weights to the local disk; answered by `WeightsStored`, unless the disk fails."""

    digest: str
    """The hash of all the weights; see `WeightsOffer`."""
    types: tuple[str, ...]
    chunk: int
    chunk_size: int
    """Elements of all chunks but the last."""
    values: Float32


@dataclass(frozen=True)
class KeepWeights:
    """Build shards with frozen weights whose chunks are all stored; answered by `ShardsReady` or `WeightsMissing`."""

    digest: str
    types: tuple[str, ...]


@dataclass(frozen=True)
class DropWeights:
    """Delete fetched frozen weights, and end the shards; answered by `ShardsLost`."""


@dataclass(frozen=True)
class SaveAcceptorState:
    """Write the acceptor state to disk before any of the effects that follow is carried out."""

    state: AcceptorState


@dataclass(frozen=True)
class AppliedRound:
    """A decided average, in the chunks in which it has travelled."""

    before: tuple[int, int]
    """Timeline and commit of the state to which it was applied."""
    chunks: tuple[Chunk, ...]
    elements: int
    replicas: int
    codec_learns: bool


@dataclass(frozen=True)
class SaveSnapshot:
    """Write the shards' state to the local disk while training continues; answered by `SnapshotsListed`."""

    timeline: int
    """On which the commit was made."""
    commit: int
    round: AppliedRound | None = field(default=None, compare=False, repr=False)
    """What has led to the commit. It may be stored instead of the state, which `RoundStored` tells."""


@dataclass(frozen=True)
class LoadSnapshot:
    """Load a snapshot into the shards; answered by `StateRestored`, or by `SnapshotsListed` if it is unusable."""

    timeline: int
    commit: int


@dataclass(frozen=True)
class LoadInitialState:
    """Give shards that were built with the values of commit 0 those values again; answered by `StateRestored`."""


@dataclass(frozen=True)
class DeleteSnapshot:
    """Delete a snapshot from the local disk; answered by `SnapshotsListed`."""

    timeline: int
    commit: int


@dataclass(frozen=True)
class SavePart:
    """Write a part of the shards' state to the checkpoint store while training continues; answered by `PartSaved`."""

    timeline: int
    commit: int
    part: int
    parts: int
    ends_early: bool = False
    """Whether the run stops at this commit, before `train.steps`."""
    moments: bool = True
    """Whether the part includes the moments of the inner optimizer."""


@dataclass(frozen=True)
class FinalizeStage:
    """Check all parts of this stage in the store, and complete the stage; answered by `StageFinalized`."""

    timeline: int
    commit: int
    receipts: tuple[bytes, ...]
    ends_early: bool = False
    moments: bool = True
    """Both as in the `SavePart` of each part."""


@dataclass(frozen=True)
class CommitCheckpoint:
    """Write the manifest, as all stages are in the store; answered by `CheckpointCommitted`."""

    timeline: int
    commit: int
    receipts: tuple[bytes, ...]


@dataclass(frozen=True)
class StoreDecision:
    """Store a decision at Ray's head, unless that has one for its slot; answered by `DecisionStored`."""

    proven: ProvenDecision


@dataclass(frozen=True)
class ListCheckpoints:
    """List the checkpoints in the run's store; answered by `CheckpointsListed`."""


@dataclass(frozen=True)
class FetchCheckpoint:
    """Load this stage from a checkpoint; answered by `StateRestored`, `CheckpointUnusable` or `KeysNotGiven`."""

    timeline: int
    commit: int
    first: bool
    """Whether the run begins with this checkpoint, which may be in another store."""
    manifest: str = ""
    """In a sealed run, the hash that the manifest must have. The participant adds it, and `keys`, for its shards."""
    keys: tuple[bytes, ...] = field(default=(), repr=False)
    url: str = field(default="", repr=False)
    """Where the participant has found the checkpoint, if not in the store that its settings name."""


@dataclass(frozen=True)
class RestartShards:
    """Replace shards that do not answer; answered by `ShardsLost` and `ShardsReady`."""

    reason: str
    is_planned: bool = False
    """Whether they do answer, but hold a commit that the run has given up."""


@dataclass(frozen=True)
class ServeStage:
    """Serve another stage: end the shards, if any, and build those of the stage; answered by `ShardsReady`."""

    stage: int


@dataclass(frozen=True)
class GiveWay:
    """Handle other events first, because this participant still has much to compute; answered by `Resumed`."""


@dataclass(frozen=True)
class Offload:
    """Call a function beside the control thread, in parallel with others; answered by `OffloadDone`.

    It is arithmetic on one chunk, which releases the interpreter's lock. It decides nothing.
    """

    number: int
    work: Callable[[], object]


@dataclass(frozen=True)
class Departed:
    """This participant has left the view, and no other one needs it any more."""

    reason: str
    returns: bool = False
    """It has only gone away, and keeps its votes and its stage for its next process."""


@dataclass(frozen=True)
class ApplyUpdate:
    """Update the parameters with a decided average; answered by `Applied`."""

    step: int
    average: Float32 | KeptGradient
    clip_factor: float
    length: int = 1
    """Steps of the round that begins with `step`."""
    codec_learns: bool = True
    """See `Decision`."""
    load_signs: LoadSigns = ()
    """See `Decision`."""


@dataclass(frozen=True)
class HashParameters:
    """Hash the parameters while training continues; answered by `ParametersHashed`."""

    number: int
    """Differs from that of all other requests of this participant."""
    is_checksum: bool = False
    """Whether a checksum suffices, which finds faults but no lies."""


@dataclass(frozen=True)
class OpenLink:
    """Let the shards form and test what they need to pull from a peer; answered by `LinkOpened`."""

    peer: str
    endpoint: Endpoint


@dataclass(frozen=True)
class CloseLink:
    """Abort all direct transfers from and to a peer. No event answers it."""

    peer: str


@dataclass(frozen=True)
class FetchTensor:
    """Pull the tensor of a handle beside the shards' work; answered by `TensorFetched`. One job can then use it."""

    number: int
    step: int
    peer: str
    boundary: int
    handle: Chunk


@dataclass(frozen=True)
class ReleaseTensors:
    """Free fetched tensors that no job will use. No event answers it."""

    handles: Tensors


@dataclass(frozen=True)
class AverageGradient:
    """Add up the gradients that `stay` at these replicas over direct links; answered by `GradientAveraged`.

    The own gradient stays as it is, whatever happens.
    """

    step: int
    number: int
    """The number of the `ExportGradient`, and of the `KeptGradient` that stands for the result."""
    attempt: tuple[int, ...]
    """Identifies this attempt: it is the same at all these replicas, and never used again."""
    replicas: tuple[str, ...]


@dataclass(frozen=True)
class AbortAverage:
    """End the `AverageGradient` with this number, whether it has begun or not. No event answers it."""

    number: int


@dataclass(frozen=True)
class Lend:
    """Say what replicas that are behind may pull from now on, and drop the rest; answered by `Lent`."""

    state: int | None
    """The commit of a state. Unless it is lent already, the shards hold it now."""
    averages_after: int | None
    """The averages that lead to later commits than this one are kept as they are applied."""
    readers: int = 0
    """The ranks that were told to pull the state. What all of them have pulled may be gone after the next update."""
    shared: int | None = None
    """The commit of the state that the shards hold, if they share it. That ends with the next update, without a copy.
    """


@dataclass(frozen=True)
class BorrowAverage:
    """Pull the average that leads to a commit; answered by `AverageBorrowed`."""

    commit: int
    lender: str


@dataclass(frozen=True)
class Committed:
    """A step is committed."""

    record: CommitRecord
    omitted_details: bytes = b""
    """If the record names no participant but this one: see `Decision`, and `DetailsWanted`."""


@dataclass(frozen=True)
class DetailsFetched:
    """Answers `DetailsWanted` for one commit."""

    slot: int
    details: Details | None
    """None if no voter has provided them."""


@dataclass(frozen=True)
class DecisionTaken:
    """A decision is known here, with the signatures that prove it."""

    proven: ProvenDecision


@dataclass(frozen=True)
class RecordHoldings:
    """Leave in the checkpoint store which layers each key and group has held. Nothing answers it."""

    holdings: tuple[Holding, ...]


@dataclass(frozen=True)
class Notify:
    """Something that a user should know."""

    event: RunEvent


@dataclass(frozen=True)
class SuspectPeer:
    """A peer keeps this participant waiting. The mesh should probe it; this alone declares no one dead."""

    peer: str
    reason: str


@dataclass(frozen=True)
class PeerAbsent:
    """A voter has been unreachable for long. If the mesh does not know it, `PeerLost` answers that it is gone."""

    peer: str
    seconds: float


@dataclass(frozen=True)
class Failed:
    """The run cannot continue. All participants have been told."""

    reason: str
    stopped: bool = False
    """Whether a user ended it on purpose."""
    damaged_checkpoint: tuple[int, int] | None = None
    """Timeline and commit of the checkpoint that the run cannot begin with because it is damaged."""


@dataclass(frozen=True)
class Finished:
    """The closing step is decided: the run is complete."""


ShardOperation = (
    Discard
    | InnerStep
    | Recompute
    | Cheat
    | Steer
    | ExportGradient
    | ApplyUpdate
    | HashParameters
    | ExportState
    | LoadState
    | SaveSnapshot
    | LoadSnapshot
    | LoadInitialState
    | SavePart
    | FinalizeStage
    | FetchCheckpoint
    | ReleaseTensors
    | AverageGradient
    | Lend
    | BorrowAverage
)
"""What `actors.shards.shard` carries out."""

LinkOperation = OpenLink | CloseLink | FetchTensor | AbortAverage
"""What the shards carry out at once, beside their other work."""

WeightsOperation = OpenWeights | StoreWeights | KeepWeights | DropWeights
"""What `actors.shards.stage_weights` carries out."""

Effect = (
    Send
    | Compute
    | SaveAcceptorState
    | DeleteSnapshot
    | CommitCheckpoint
    | StoreDecision
    | ListCheckpoints
    | RecordHoldings
    | RestartShards
    | ServeStage
    | Departed
    | Committed
    | DecisionTaken
    | DetailsFetched
    | Notify
    | SuspectPeer
    | PeerAbsent
    | StoreChunk
    | ReadTokens
    | GiveWay
    | Offload
    | Failed
    | Finished
    | ShardOperation
    | LinkOperation
    | WeightsOperation
)
