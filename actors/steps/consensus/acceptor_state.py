"""The part of a Paxos acceptor's state that must survive a restart of its process.

An acceptor that forgot a promise or a vote could vote for two decisions in one slot. So this state is written to disk
before any answer is sent, and `PaxosInstance.restore` continues from it. All processes of a participant that have
inherited the same state form one *generation*.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.membership_messages import RemoveVoters
from actors.steps.consensus.proof import Proof, ProvenDecision


@dataclass(frozen=True)
class Proposal:
    """A decision that was proposed with a ballot."""

    ballot: int
    decision: Decision
    endorsement: Proof | None = None
    """If voters may lie: a quorum has endorsed it with this ballot."""


@dataclass(frozen=True)
class AcceptorState:
    """The acceptor state of one generation, passed from each process to the next."""

    generation: int
    """The same for all processes that have had this state."""
    restart_count: int
    """Processes that have started with this state. Each one numbers its orders higher than those before it."""
    slot: int
    """The slot that promise and accepted proposal are about."""
    promised: int
    """The highest ballot that was promised."""
    accepted: Proposal | None
    """The accepted proposal with the highest ballot."""
    decision: Decision
    """The newest decision that is known."""
    removed: tuple[str, ...] = ()
    """Voters that the run's owner has removed."""
    endorsed: tuple[int, bytes] = (-1, b"")
    """Ballot and digest of the proposal that was endorsed last."""
    removals: tuple[RemoveVoters, ...] = ()
    """The owner's signed messages that have removed the voters in `removed`."""
    proof: Proof = field(default_factory=Proof)
    """The proof of the decision."""
    view_changes: tuple[ProvenDecision, ...] = ()
    """The last changes of view before `decision`, for participants that missed them."""
