"""Messages of single-decree Paxos (Lamport 1998), and those by which a participant learns what it has missed.

A slot is decided by `Prepare`, `Promise`, `Accept` and `Accepted`, and announced by `Decided`. Ballot 0 skips the first
two, except in view 0. If voters may lie, `Endorsed` comes before `Accepted`. `paxos.py` has the rules.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from actors.steps.consensus.acceptor_state import Proposal
from actors.steps.consensus.decision import Decision, MemberReport, SignedProposal
from actors.steps.consensus.proof import Proof, ProvenDecision
from actors.steps.consensus.schema import Message, SlotMessage
from actors.steps.consensus.signed_sum import SignedSum


@dataclass(frozen=True)
class Prepare(SlotMessage):
    """Phase 1a: the sender wants to lead the slot with this ballot."""

    from_leader = True

    slot: int
    ballot: int
    view_number: int
    removed: tuple[str, ...] = ()
    """Removed voters, as the sender knows them. Members that know others do not answer, as they have another quorum."""
    mandate: Proof | None = None
    """To members without a vote: the promises of a quorum. They follow no other leader than ballot 0's without it."""


@dataclass(frozen=True)
class Promise(SlotMessage):
    """Phase 1b: the sender will follow no lower ballot. From a member without a vote, only the report counts."""

    is_answer = True

    slot: int
    ballot: int
    accepted: Proposal | None
    """The proposal with the highest ballot that this member has accepted in the slot."""
    report: MemberReport
    seen: SignedProposal | None = field(default=None, compare=False)
    """If voters may lie: the newest proposal that this member has seen in the slot."""
    signature: bytes = field(default=b"", compare=False)
    """The signature of a committee's voter, for `Prepare.mandate`."""


@dataclass(frozen=True)
class Accept(SlotMessage):
    """Phase 2a: the leader asks all voters to accept its proposal."""

    slot: int
    ballot: int
    decision: Decision
    removed: tuple[str, ...] = ()
    """The removed voters, as in `Prepare`."""
    endorsement: Proof | None = None
    """If voters may lie: a quorum has endorsed the decision, with this ballot or with an earlier one."""
    signed: SignedProposal | None = field(default=None, compare=False)
    """If voters may lie: the proposal, signed by the leader."""
    averages: dict[str, SignedSum] = field(default_factory=dict, compare=False)
    """If voters may lie: holder -> the average that it has signed."""


@dataclass(frozen=True)
class Endorsed(SlotMessage):
    """Answer to `Accept` if voters may lie: the sender has seen no other proposal with this ballot.

    With a quorum of these, no other proposal of the ballot can be accepted, even if the leader has made several. This
    is the prepare phase of PBFT (Castro & Liskov 1999).
    """

    is_answer = True

    slot: int
    ballot: int
    generation: int
    signature: bytes = field(default=b"", compare=False)


@dataclass(frozen=True)
class Accepted(SlotMessage):
    """Phase 2b: the sender has accepted the proposal of this ballot."""

    is_answer = True

    slot: int
    ballot: int
    generation: int
    signature: bytes = field(default=b"", compare=False)
    """The signature of the vote, as `DecisionProofs` signs it."""


@dataclass(frozen=True)
class BallotRejected(SlotMessage):
    """Answer to `Prepare` or `Accept`: the sender has promised this higher ballot."""

    is_answer = True

    slot: int
    ballot: int


@dataclass(frozen=True)
class Decided(Message):
    """A quorum has accepted this decision."""

    after_end = True

    decision: Decision
    proof: Proof = field(default_factory=Proof, compare=False)
    """The votes for the decision. It is not compared, since other voters' votes may prove the same decision."""
    earlier: tuple[ProvenDecision, ...] | None = field(default=None, compare=False)
    """To a participant that asked: the changes of view and the last steps that it has missed, the newest last."""
    abridged: bool = field(default=False, compare=False)
    """The sender has more earlier decisions than fit. It sends them in pages, if asked: see `answer`."""
    continues: bool = field(default=False, compare=False)
    """This is a page, and the sender knows newer decisions."""

    @property
    def proven(self) -> ProvenDecision:
        """The decision with its proof."""
        return ProvenDecision(self.decision, self.proof)


@dataclass(frozen=True)
class DecisionRequest(Message):
    """Asks for the newest decision, if it is newer than that of this slot."""

    after_end = True

    slot: int
    has_store: bool | None = None
    """Whether the sender can use the run's checkpoint store. It says so when a link forms."""
    view_number: int | None = None
    """The number of a view, to ask for a page of the decisions that it leads to. -1: a newcomer, whose ticket names the
    next slot."""


@dataclass(frozen=True)
class DetailsRequest(Message):
    """From a participant that keeps the report, to a voter: asks for the details of a commit."""

    after_end = is_direct = True

    slot: int


@dataclass(frozen=True)
class DetailsAnswer(Message):
    """The answer, as `Details.packed`; empty if the sender does not have them."""

    after_end = True

    slot: int
    packed: bytes
