"""Slices of a gradient between the replicas of a stage."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from actors.steps.schema.message import ADDED, Channel, StepMessage
from actors.steps.schema.signed_sum import SignedSum


class AllReducePhase(StrEnum):
    """Halves of an all-reduce."""

    SCATTER = "scatter"
    """A replica's own values, on their way to the slice's owner."""
    PARTIAL = "partial"
    """In a grid: the sum of some replicas' values, on its way to the owner."""
    GATHER = "gather"
    """The owner's sum, on its way to every replica."""


@dataclass(frozen=True)
class PartSize:
    """What a replica declares about its whole vector."""

    count: int
    """Microbatches in it."""
    norm: float
    steps: int = field(default=1, metadata=ADDED)
    """With local steps, this is the number of the round's steps in which it has worked."""
    length: int = field(default=1, metadata=ADDED)
    """This is the number of all steps of the round. Receivers use the one that they know."""


@dataclass(frozen=True)
class GradientSlice(StepMessage):
    """Part of a gradient between two replicas of a stage, with its tensor beside it."""

    channel = Channel.AVERAGING

    step_id: int
    slot: int
    ballot: int
    number: int
    """Slot, ballot and number of the leader's order that began the averaging round."""
    phase: AllReducePhase
    chunk: int
    """Number of the chunk of the flat vector."""
    signed: SignedSum | None = None
    """The signed statement about a sum, which comes with that sum in a signed round."""
    part: PartSize | None = field(default=None, metadata=ADDED)
    """The size of the sender's part, in a run that checks work."""
    signature: bytes = field(default=b"", metadata=ADDED)
    """The sender's signature of its own values, if the stage's sums are checked."""


@dataclass(frozen=True)
class SlicesLate(StepMessage):
    """To the leader of a flowing round: these replicas are far behind the others. With none, they have caught up."""

    step_id: int
    attempt: tuple[int, int, int]
    """Slot, ballot and number of the order that began the attempt."""
    late: tuple[str, ...]


@dataclass(frozen=True)
class TermsRequest(StepMessage):
    """From a stage's checker to a chunk's owner: send what you have added."""

    is_direct = True

    step_id: int
    attempt: tuple[int, int, int]
    chunk: int


@dataclass(frozen=True)
class SumTerm(StepMessage):
    """One of the answers, with one replica's values beside it: as they have come, or the owner's own as float32."""

    channel = Channel.AVERAGING

    step_id: int
    attempt: tuple[int, int, int]
    chunk: int
    peer: str
    signature: bytes
    """That of the slice; empty for the owner's own values."""


class SumFault(StrEnum):
    """Why a founder refuses an average."""

    WRONG = "wrong"
    """A sum is not that of its terms."""
    UNPROVEN = "unproven"
    """The terms of a sum have not come in time."""
    OVERSIZED = "oversized"
    """The average is larger than honest parts can make it."""


@dataclass(frozen=True)
class SumsRefused(StepMessage):
    """From a founder to the voters: an attempt is spoilt by this replica."""

    step_id: int
    attempt: tuple[int, int, int]
    peer: str
    fault: SumFault


@dataclass(frozen=True)
class CodecSumsRequest(StepMessage):
    """To a `SumsSource`: send one piece of the sums."""

    is_direct = True

    step_id: int
    average_hash: str
    piece: int


@dataclass(frozen=True)
class CodecSums(StepMessage):
    """The answer, with its tensor beside it."""

    channel = Channel.AVERAGING

    step_id: int
    average_hash: str
    piece: int
