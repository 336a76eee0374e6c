"""The messages with which a peer fetches data that it lacks, such as a stage's state or its frozen weights.

It sends a request, providers answer with an *offer* that has the hashes of the chunks, and it then requests each chunk.
Each kind of data has its own offer, and all share the messages for chunks.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from actors.steps.consensus.schema import Channel, Message
from actors.steps.shared.arrays import average_digest
from sharding.plan.named_sums import LoadSigns


class TransferKind(StrEnum):
    """What is fetched from peers in chunks."""

    STATE = "state"
    """Parameters and optimizer of the stage after a commit."""
    AVERAGE = "average"
    """The decided average that leads from the commit before to a commit."""
    WEIGHTS = "weights"
    """The frozen weights of a stage, in a run with LoRA."""
    ROSTER = "roster"
    TOKENIZER = "tokenizer"
    FILE = "file"
    """A file of a store that members keep, or a listing of such files."""
    SNAPSHOT = "snapshot"
    """The file of a snapshot, of any stage."""


@dataclass(frozen=True)
class StateRequest(Message):
    """To replicas of this stage: offer what follows the commit that I hold, and all later commits."""

    is_direct = True

    commit: int
    """-1 for none: a whole state is needed."""
    oldest_useful: int
    """The earliest commit whose state is useful. A replica that holds an earlier one answers later."""


@dataclass(frozen=True)
class StateOffer(Message):
    """To a replica that asked: this can be fetched here, chunk by chunk."""

    part: TransferKind
    commit: int
    timeline: int
    """The timeline on which the commit was made."""
    chunks: tuple[bytes, ...]
    """Hash of each chunk; see `actors.steps.shared.arrays.digest`."""
    proof: str
    """For a state the hash of its parameters, for an average the decided hash."""
    clip_factor: float
    replicas: int
    """Number of replicas that made the average; its hash is taken over their pieces."""
    length: int = 1
    """Steps that the average stands for: it leads on from commit `commit - length`."""
    codec_learns: bool = True
    """See `Decision`."""
    load_signs: LoadSigns = ()
    """See `Decision`."""


@dataclass(frozen=True)
class ChunkRequest(Message):
    """To a provider: send this chunk."""

    after_end = is_direct = True

    part: TransferKind
    commit: int
    chunk: int
    name: bytes = b""
    """The hash of a roster, a tokenizer or a file, which have no commit."""


@dataclass(frozen=True)
class StateChunk(Message):
    """A requested chunk, with its tensor beside it."""

    channel = Channel.CATCH_UP

    part: TransferKind
    commit: int
    chunk: int
    name: bytes = b""
    """The hash of a roster, a tokenizer or a file, which have no commit."""


@dataclass(frozen=True)
class ChunkPage(Message):
    """A requested chunk that must not wait behind tensors. Without data, the sender does not have it."""

    after_end = True

    part: TransferKind
    name: bytes
    chunk: int
    data: bytes


@dataclass(frozen=True)
class ChunkUnavailable(Message):
    """To a replica that asked: this is not provided any more."""

    part: TransferKind
    commit: int


@dataclass(frozen=True)
class StateMismatch(Message):
    """To a replica: your parameters of this commit differ from those of the stage."""

    commit: int
    parameter_hash: str
    """The receiver's own hash, which says which parameters are meant."""


@dataclass(frozen=True)
class WeightsRequest(Message):
    """To replicas of this stage: offer its frozen weights."""


@dataclass(frozen=True)
class WeightsOffer(Message):
    """To a replica that asked: the bytes of the stage's tensors, one after the other, can be fetched here.

    Names and shapes follow from the run's settings. The bytes travel as if they were float32, filled up with zeros.
    """

    types: tuple[str, ...]
    """The dtype of each tensor, as safetensors names them."""
    chunks: tuple[bytes, ...]
    """Hash of each chunk; see `actors.steps.shared.arrays.digest`."""

    @property
    def digest(self) -> str:
        """A hash of all that is offered."""
        return average_digest((" ".join(self.types).encode(), *self.chunks))


@dataclass(frozen=True)
class WeightsUnavailable(Message):
    """To a replica that asked: the frozen weights cannot be fetched here now."""

    lacks: bool
    """The sender cannot get them from their source either."""


def transfer_kind(message: object) -> TransferKind | None:
    """Return what a request for a chunk, or its answer, is about; None for any other message."""
    return message.part if isinstance(message, ChunkRequest | StateChunk | ChunkPage) else None
