"""Events: the inputs of the step protocol, which the participant passes to `StepProtocol.handle` one at a time.

An event is a peer's message, a change of who is reachable, a user's request, the passing of time, or the result of an
effect (see `effects.py`). *Shards* are the processes that compute this participant's stage on its devices.

A replica has *counted* a microbatch once it has added its gradient. A *handle* stands for a tensor on a peer's device,
which a direct link can pull. A *timeline* numbers the rollbacks and resumes, so (timeline, commit) names one state.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any

from actors.steps.consensus.proof import ProvenDecision
from actors.steps.shared.arrays import Chunk, Float32, KeptGradient
from actors.steps.shared.endpoints import Endpoint
from actors.steps.shared.known_copies import KnownCopies
from actors.steps.shared.shard_jobs import ChunkSource, Job, NotFinite, PartFailure, Tensors, TokensOf
from sharding.finite import Origin
from sharding.plan.named_sums import NO_SUMS, NamedSums
from sharding.plan.pairs import NO_TALLY, PairTally


@dataclass(frozen=True)
class ShardsReady:
    """This participant's shards are built."""

    parameter_hash: str
    parameters: int
    data_ok: bool
    gradient_length: int = 0
    """Elements of the flat gradient."""
    state_length: int = 0
    """Elements of the flat state: parameters and optimizer."""
    initial: bool = True
    """Whether they have the values of commit 0. Those of a pretrained model are only read where they are needed."""
    fetched_weights: str = ""
    """Digest of their frozen weights, if those are from replicas."""
    devices: str = ""
    """What they compute on, for people."""
    reads_tokens: bool = False
    """Whether a microbatch needs a `ReadTokens` before it is sent."""
    endpoint: Endpoint | None = None
    """Where they listen for direct links."""
    why_no_endpoint: str = ""


@dataclass(frozen=True)
class TokensRead:
    """A microbatch can be sent without waiting."""

    tokens: TokensOf


@dataclass(frozen=True)
class TokensUnreadable:
    """The corpus's store fails. No `ReadTokens` so far needs to be answered."""

    reason: str


@dataclass(frozen=True)
class TokensReadable:
    """The corpus has been opened after the shards were built, or its store works again after a `TokensUnreadable`."""

    reads_tokens: bool = False
    """Whether a microbatch needs a `ReadTokens` from now on, if it has needed none."""


@dataclass(frozen=True)
class RowsHeld:
    """The driver has handed over rows of a live source."""

    steps: frozenset[int]
    """All steps whose rows are here now."""


@dataclass(frozen=True)
class WeightsMissing:
    """The shards cannot be built until their frozen weights are fetched from replicas."""

    stage: int
    elements: tuple[int, ...]
    """The number of elements of each tensor."""
    reason: str
    """Why their source does not give them."""


@dataclass(frozen=True)
class WeightsOpened:
    """Other replicas can fetch the frozen weights of this stage; without `chunks`, they cannot be read."""

    types: tuple[str, ...] = ()
    chunks: ChunkSource | None = None


@dataclass(frozen=True)
class WeightsStored:
    """A fetched chunk of frozen weights is on the local disk."""

    digest: str
    chunk: int


@dataclass(frozen=True)
class ShardsLost:
    """This participant's shards and all that they held are gone; others are being built."""

    reason: str
    after_error: bool = False
    """Whether they were ended because they had raised an exception."""


@dataclass(frozen=True)
class PartRaised:
    """A user's code, such as a custom loss, has raised an exception. `Computed` or `ShardsLost` follows."""

    failure: PartFailure
    step: int
    job: Job | None
    """None if it was raised in an update."""
    has_lost_state: bool


@dataclass(frozen=True)
class Received:
    """A message from another participant, authenticated and checked against its schema."""

    peer: str
    message: object
    tensors: Tensors = ()


@dataclass(frozen=True)
class Computed:
    """The shards have computed a job."""

    job: Job
    tensors: Tensors
    loss: float
    seconds: float
    """How long the shards were busy with it, pacing included."""
    upload_seconds: float = 0.0
    """How long the uplink was busy with activations and their gradients since the job before."""
    download_seconds: float = 0.0
    """How long the downlink was busy with activations and their gradients since the job before."""
    size: float = -1.0
    """Root mean square of the activation or gradient that the job has got; negative if it was not measured."""
    turn: float = -1.0
    """1 minus the cosine between that activation's mean over its tokens and earlier ones; negative if unmeasured."""
    tally: PairTally = NO_TALLY
    """The margins of the microbatch, on the last stage of a preference-tuning run."""
    not_finite: NotFinite | None = None
    """Where a value was not finite, if any. Tensors and loss must not be used then."""
    attention_logit: float = 0.0
    """The largest attention logit of the job's pass; 0 if it was not measured."""
    failure: PartFailure | None = field(default=None, kw_only=True)
    """The exception that has spoilt the job. `not_finite` then says what to discard."""
    origin: Origin | None = field(default=None, kw_only=True)
    """Where a traced job's result has first been not finite."""
    named_sums: NamedSums = NO_SUMS
    """The named sums of the microbatch, after its backward pass."""


@dataclass(frozen=True)
class Recomputed:
    """Random projections of a pass that was computed again: arrays [2, PROJECTIONS], for activation and gradient."""

    number: int
    """The number of the request that this answers."""
    claimed: Any
    """The projections of what the other replica has sent."""
    own: Any


@dataclass(frozen=True)
class GradientExported:
    """The gradient that the shards have accumulated in the step, shape [N]."""

    step: int
    number: int
    """The number of the request that this answers."""
    values: Float32 | KeptGradient
    counted: frozenset[int]
    """Microbatches whose gradient is in it, as the shards know them."""
    squares: float = 0.0
    """Sum of the squares of the values, in a run that checks work. In any run, it is finite only if they all are."""
    rounded: Chunk | None = None
    """The bytes that `ExportGradient.rounding` describes, if a GPU has rounded the values."""
    has_room: bool = True
    """For a gradient that `stays`: whether the devices have the memory for its average."""

    @property
    def is_finite(self) -> bool:
        """Whether all values are finite."""
        return math.isfinite(self.values.sum_of_squares if isinstance(self.values, KeptGradient) else self.squares)


@dataclass(frozen=True)
class TransferFailure:
    """Why a direct link has not delivered. Nothing that it has written is used."""

    reason: str
    peer: str = ""
    """The peer whose link is broken; empty if the links work, as when the tensor is not offered any more."""


@dataclass(frozen=True)
class LinkOpened:
    """The shards can pull from a peer's endpoint, unless there is a failure."""

    peer: str
    endpoint: int
    failure: TransferFailure | None = None


@dataclass(frozen=True)
class TensorFetched:
    """The tensor of a handle is in the shards, unless there is a failure."""

    number: int
    nbytes: int = 0
    failure: TransferFailure | None = None


@dataclass(frozen=True)
class GradientAveraged:
    """The shards hold the average, unless there is a failure."""

    number: int
    sum_of_squares: float = 0.0
    checksum: int = 0
    """The checksum of the average's bits, modulo 2^64."""
    nbytes: int = 0
    """What the shards have pulled."""
    failure: TransferFailure | None = None


@dataclass(frozen=True)
class AverageBorrowed:
    """The shards hold the average that leads to a commit, unless there is a failure."""

    commit: int
    failure: TransferFailure | None = None

    @property
    def average(self) -> KeptGradient:
        """The average's placeholder. Its negative number collides with no export's, and nobody asks for its size."""
        return KeptGradient(-self.commit, 0.0)


@dataclass(frozen=True)
class Lent:
    """The shards offer what a `Lend` has named."""

    state: int | None


@dataclass(frozen=True)
class RoundStored:
    """The average that has led to a commit can be read from the disk."""

    commit: int
    average: ChunkSource


@dataclass(frozen=True)
class StateExported:
    """Other replicas can fetch the state of this participant's stage."""

    commit: int
    state: ChunkSource


@dataclass(frozen=True)
class StateNotExported:
    """The state could not be written to the local disk, so others cannot fetch it here."""

    commit: int
    reason: str


@dataclass(frozen=True)
class ChunkStored:
    """A fetched chunk of a state was compared with its hash, and is on the local disk if that was right."""

    commit: int
    chunk: int
    digest: bytes
    """The hash that it should have."""
    intact: bool
    peer: str
    """The replica that sent it."""


@dataclass(frozen=True)
class StateLoaded:
    """A fetched state is in the shards."""

    commit: int
    parameter_hash: str
    helpers: tuple[str, ...] = ()
    """Those of `LoadState.helpers` that have delivered a part of it."""


@dataclass(frozen=True)
class StateNotLoaded:
    """A fetched state could not be read from the local disk, or from its lender. The shards may hold a part of it."""

    commit: int
    reason: str
    failure: TransferFailure | None = None


@dataclass(frozen=True)
class Applied:
    """The update is in the shards."""

    step: int
    parameter_hash: str
    """The hash of the parameters; empty if it would delay the next step; see `HashParameters`."""


@dataclass(frozen=True)
class ParametersHashed:
    """The hash of the parameters that the shards held when it was requested."""

    number: int
    """The number of the request that this answers."""
    parameter_hash: str


@dataclass(frozen=True)
class SnapshotsListed:
    """The snapshots of this participant's stage on the local disk have been listed."""

    snapshots: frozenset[tuple[int, int]]
    """(Timeline, commit)."""


@dataclass(frozen=True)
class CopiesChanged:
    """The nodes of a Ray cluster have other snapshots than before, or are other nodes."""

    copies: KnownCopies


@dataclass(frozen=True)
class StateRestored:
    """A state from the local disk or the checkpoint store is in the shards."""

    commit: int
    parameter_hash: str


@dataclass(frozen=True)
class CheckpointUnusable:
    """A checkpoint cannot be loaded."""

    timeline: int
    commit: int
    reason: str
    damaged: bool = True
    """Whether the checkpoint is damaged. False: the store failed, so the checkpoint itself may be whole."""


@dataclass(frozen=True)
class KeysNotGiven:
    """Trustees have not given the keys of a checkpoint in time, or they are not needed any more."""


@dataclass(frozen=True)
class DecisionStored:
    """Ray's head has a decision for the slot, or for a later one."""

    decisions: tuple[ProvenDecision, ...]
    """The newest comes last."""


@dataclass(frozen=True)
class CheckpointsListed:
    """The checkpoints in the run's store."""

    found: tuple[tuple[int, int], ...]
    """(Timeline, commit) of the complete ones."""
    manifests: tuple[tuple[int, int, bytes], ...] = ()
    """The sealed checkpoints, each with the hash of its manifest."""


@dataclass(frozen=True)
class PartSaved:
    """A part of a checkpoint is in the store."""

    timeline: int
    commit: int
    part: int
    receipt: bytes


@dataclass(frozen=True)
class StageFinalized:
    """All of this stage is in the store."""

    timeline: int
    commit: int
    receipt: bytes


@dataclass(frozen=True)
class CheckpointCommitted:
    """The manifest is in the store, so the checkpoint exists."""

    timeline: int
    commit: int
    manifest: bytes = b""
    """The hash of the manifest, if the checkpoint is sealed."""


@dataclass(frozen=True)
class SaveFailed:
    """A part of a checkpoint cannot be written."""

    timeline: int
    commit: int
    reason: str


@dataclass(frozen=True)
class Resumed:
    """Answers `GiveWay`: other events were handled, so the work that was put off continues."""


@dataclass(frozen=True)
class OffloadDone:
    """The function of the `Offload` with this number has returned a result, or raised an error."""

    number: int
    result: Any = None
    error: Exception | None = None


@dataclass(frozen=True)
class DetailsWanted:
    """The report needs the details of these commits. Repeated until `DetailsFetched` has answered for each."""

    commits: tuple[tuple[int, bytes], ...]
    """Slot and `Decision.omitted_details`."""


@dataclass(frozen=True)
class PeerUp:
    """A participant can be reached: there is a link to it, and the mesh does not hold it dead."""

    peer: str
    name: str = ""
    """The participant's name, for messages; empty if it is not known."""
    ticket: str = ""
    """The ticket with which it has joined, by its certificate; empty if the run's owner has invited it directly."""
    presumed: bool = False
    """The link has not formed yet, and does with the first message. This event is then repeated."""
    capacity: int = 0
    """The `StepSetup.stage_bytes` up to which it can serve a stage; 0 for any."""
    group: str = ""
    """The site or delegate in its certificate; empty for none."""


@dataclass(frozen=True)
class PeerLost:
    """A participant cannot be reached."""

    peer: str
    reason: str
    gone: bool = False
    """The mesh holds it dead, or it left: it should lose its vote."""
    said_goodbye: bool = False
    """Whether the peer has left the mesh. The decision that lets it leave may arrive later."""
    is_refused: bool = False
    """Whether its machine refuses connections to it, so that its process has ended."""


@dataclass(frozen=True)
class MachinesExpelled:
    """A club has removed these machines so far. The mesh of its hosted run never lets them back."""

    machines: frozenset[str]
    """Their peer ids and names."""


@dataclass(frozen=True)
class LocalFailure:
    """This participant has failed for good."""

    reason: str


@dataclass(frozen=True)
class StopRequested:
    """The run ends at once, for all participants."""

    reason: str
    failed: bool = False
    """Whether the cause is a failure of the driver, and not a user's wish."""


@dataclass(frozen=True)
class SaveAndStop:
    """A user ends the run, after a checkpoint of its last commit."""

    reason: str


@dataclass(frozen=True)
class LeaveRequested:
    """A user, or the machine, wants this participant to leave as soon as nothing is lost by it."""

    reason: str


@dataclass(frozen=True)
class LeaveOverdue:
    """A participant that wants to leave cannot wait for a successor any longer; see `LeaveRequest`."""

    wants_checkpoint: bool = False
    saved_commit: int = -1


@dataclass(frozen=True)
class Interrupted:
    """This participant is about to be killed, and is expected back."""


@dataclass(frozen=True)
class Tick:
    """Time has passed."""

    stalled_s: float = 0.0
    """This process was stopped for this long, or its machine slept: peers are not to blame for the silence."""


ShardAnswer = (
    GradientExported
    | Recomputed
    | Applied
    | ParametersHashed
    | RoundStored
    | StateExported
    | StateNotExported
    | StateLoaded
    | StateNotLoaded
    | StateRestored
    | PartSaved
    | StageFinalized
    | SaveFailed
    | CheckpointUnusable
    | GradientAveraged
    | AverageBorrowed
    | Lent
    | LinkOpened
    | TensorFetched
)
"""Answers to `effects.ShardOperation` and `effects.LinkOperation`."""

Event = (
    ShardsReady
    | ShardsLost
    | PartRaised
    | Received
    | Computed
    | ChunkStored
    | TokensRead
    | TokensUnreadable
    | TokensReadable
    | RowsHeld
    | WeightsMissing
    | WeightsOpened
    | WeightsStored
    | Resumed
    | OffloadDone
    | SnapshotsListed
    | DecisionStored
    | CopiesChanged
    | CheckpointsListed
    | KeysNotGiven
    | CheckpointCommitted
    | DetailsWanted
    | PeerUp
    | PeerLost
    | MachinesExpelled
    | LocalFailure
    | StopRequested
    | SaveAndStop
    | LeaveRequested
    | LeaveOverdue
    | Interrupted
    | Tick
    | ShardAnswer
)
