"""Slices of a gradient between the replicas of a stage.

An all-reduce cuts the flat gradient into chunks, and each chunk has an *owner* that adds it. A `GradientSlice` carries
one chunk: a replica's values on their way to the owner, or the sum on its way back. See `allreduce.py`.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import ClassVar

from actors.steps.consensus.schema import Channel, StepMessage
from actors.steps.consensus.signed_sum import SignedSum
from sharding.config import AveragingConfig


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
    steps: int = 1
    """With local steps: the number of the round's steps in which the replica has worked."""
    length: int = 1
    """The number of all steps of the round. Receivers use the one that they know."""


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
    part: PartSize | None = None
    """The size of the sender's part, in a run that checks work."""
    signature: bytes = b""
    """The sender's signature of its own values, if the stage's sums are checked."""


class RequestedChunk:
    """A base of extensions' messages that bring one chunk of a vector on request. It says which tensor is admitted."""

    stages_before: ClassVar[int] = 0
    """How far the sender's stage is before the receiver's."""

    @property
    def rounded_chunk(self) -> int | None:
        """The number of the chunk, if its values may be rounded; None if they are always float32."""
        return None

    def may_be_requested(self, averaging: AveragingConfig) -> bool:
        """Whether a run with these settings ever asks for this message."""
        return False
