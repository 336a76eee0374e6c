"""Messages about direct links. They go only to participants of the same cluster."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.averaging.messages import PartSize
from actors.steps.consensus.schema import Message, StepMessage
from actors.steps.recovery.transfer_messages import StateOffer
from actors.steps.shared.endpoints import Endpoint


@dataclass(frozen=True)
class LinkStatus(Message):
    """The sender's side of a link. Sent to the participants of the same and the adjacent stages whenever it changes.

    It is repeated with each decision until the link works both ways, since it may be lost or overtaken.
    """

    is_direct = True

    endpoint: Endpoint | None
    """Where the sender's shards listen; None while it has none."""
    problem: str
    """Why its shards have no endpoint although they are built."""
    known: int
    """The id of the receiver's endpoint, as far as the sender knows; 0 for none."""
    reads: bool
    """Whether the sender's shards can pull from that endpoint."""
    is_read: bool
    """Whether the receiver's can pull from the sender's, as far as the sender knows."""


@dataclass(frozen=True)
class PartReady(StepMessage):
    """A replica's vote on an average, sent to the other replicas. They use direct links only if all of them can."""

    is_direct = True

    step_id: int
    slot: int
    ballot: int
    number: int
    """Slot, ballot and number of the leader's order."""
    is_linked: bool
    """Whether the sender's gradient waits on its devices, and they can pull from all the others."""
    part: PartSize | None = None
    """The size of the sender's gradient, in a run that checks work."""


@dataclass(frozen=True)
class LoanRequest(Message):
    """To one replica of this stage: lend what follows the commit that I hold. I need nothing older any more."""

    is_direct = True

    commit: int
    """The commit that the sender holds; -1 for none: a whole state is needed."""


@dataclass(frozen=True)
class ShareRequest(Message):
    """To the replicas beside the lender of a state: let me pull parts of it from you, for as long as you hold it."""

    is_direct = True

    commit: int


@dataclass(frozen=True)
class Loan(Message):
    """To a replica that has asked: this can be pulled from the sender's shards."""

    is_direct = True

    offer: StateOffer
    """It has no chunks. The `proof` of a state is the checksum of its parameters."""
