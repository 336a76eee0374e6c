"""The messages of an open run. Every participant imports them, so that all can decode the same ones.

Most belong to flowing rounds: logs of work, complaints about slices, and what checks the sums of an average.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from actors.steps.averaging.messages import RequestedChunk
from actors.steps.consensus.planned_route import PlanNumber
from actors.steps.consensus.schema import Channel, Message, StepMessage
from sharding.config import AveragingConfig


@dataclass(frozen=True)
class PassLog(StepMessage):
    """To the leader, and in a small mesh to all voters: some passes that the sender has computed with equal weights.

    Logs may be lost, repeated or reordered. The receiver has all of them when its passes add up to `total`.
    """

    step_id: int
    opening: PlanNumber
    process: tuple[int, int]
    """The sender's generation and restart count. Another process does not continue the log."""
    place: int
    """The step of the round whose inner step the sender had not taken yet, from 0 on."""
    forwards: tuple[int, ...]
    counted: tuple[int, ...]
    losses: tuple[float, ...]
    """On the last stage, the loss of each counted microbatch."""
    total: int
    """The sender's passes in the round so far, in both directions."""
    newest_place: int
    """The place of the passes that follow, until another log says otherwise."""
    is_cold: bool
    """Whether the sender has begun the round without moments."""
    is_closed: bool = False
    """Whether no pass follows."""
    is_void: bool = False
    """Whether the sender has lost this work, and waits for the next round."""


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


class _FlowChunk(RequestedChunk):
    def may_be_requested(self, averaging: AveragingConfig) -> bool:
        return averaging.flowing


@dataclass(frozen=True)
class SumTerm(StepMessage, _FlowChunk):
    """One of the answers, with one replica's values beside it: as they have come, or the owner's own as float32."""

    channel = Channel.AVERAGING

    step_id: int
    attempt: tuple[int, int, int]
    chunk: int
    peer: str
    signature: bytes
    """That of the slice; empty for the owner's own values."""

    @property
    def rounded_chunk(self) -> int:
        """Another replica's values are passed on as they have come."""
        return self.chunk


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
class CodecSums(StepMessage, _FlowChunk):
    """The answer, with its tensor beside it."""

    channel = Channel.AVERAGING
    stages_before = 1

    step_id: int
    average_hash: str
    piece: int


@dataclass(frozen=True)
class LeftOut(Message):
    """From the leader to a member: why its work does not count, and what it has to expect."""

    step: int
    reason: str
