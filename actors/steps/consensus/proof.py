"""Signs and verifies votes, so that a participant can check a decision without trusting its sender.

The *proof* of a decision is the signed votes of a quorum. A signed vote names the run, its settings, the slot, the
ballot, the view that decides, and the decision. So whoever knows one view can check every decision of that view, and
with it the next view. See docs/threat_model.md.

`DecisionProofs` also signs the protocol's other statements, each under a prefix of its own. One is the *receipt*, by
which a member confirms who has counted which microbatches in a step (see `receipts.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import cached_property, partial
from typing import Protocol

from actors.steps.consensus.committed_view import CommittedView
from actors.steps.consensus.decision import Decision, Equivocation, SignedProposal
from actors.steps.consensus.digests import digest
from actors.steps.consensus.membership_messages import RemoveVoters
from actors.steps.consensus.message_size import size_of
from actors.steps.consensus.receipts import Work, expected_work
from actors.steps.consensus.signed_sum import SignedSum

MAX_VIEW_CHANGES = 16
"""Changes of view that are kept for participants that missed them. One that has missed more needs two others that agree
on the newest view."""

# Decisions that are kept for participants that missed them: 64, and less if their views have more voters together.
MAX_RECENT = 64
MAX_RECENT_VOTERS = 2000

MAX_KEPT_BYTES = 2 << 20
"""The most bytes of the changes of view, and of the last decisions, as they would be sent."""
MAX_KEPT_ENTRIES = 1 << 20
"""The most entries of the rosters of some decisions that are kept. Each change copies a roster's lists, at about 50
bytes an entry."""


class Signatures(Protocol):
    """Signs for this participant, and checks the signatures of others."""

    def sign(self, body: bytes) -> bytes:
        """Return this participant's signature of `body`."""

    def verify(self, peer_id: str, body: bytes, signature: bytes) -> bool:
        """Return whether that peer signed `body`."""


class Vote(Enum):
    """What a voter signs about a proposal."""

    ENDORSE = "endorse"
    """It endorses no other proposal with this ballot."""
    ACCEPT = "accept"


@dataclass(frozen=True)
class Proof:
    """Votes of one kind for one decision. The empty one proves nothing."""

    view_number: int = -1
    """The view that decided."""
    ballot: int = -1
    votes: dict[int, bytes] = field(default_factory=dict)
    """Number of a member of that view -> its signature."""
    removals: tuple[RemoveVoters, ...] = ()
    """Why fewer votes suffice: the run's owner has removed voters."""


@dataclass(frozen=True)
class ProvenDecision:
    """A decision with its proof."""

    decision: Decision
    proof: Proof

    @property
    def changes_view(self) -> bool:
        """Whether another view decides the next slot."""
        return self.decision.view_number != self.proof.view_number

    @cached_property
    def weight(self) -> int:
        """Bytes that it takes of a message, at most."""
        # Each vote is an entry of the message, which weighs 16 bytes (see `Size.weight`).
        votes = sum(map(len, self.proof.votes.values())) + 16 * len(self.proof.votes)
        return self.decision.weight + votes + size_of(self.proof.removals).weight + 128


class DecisionProofs:
    """Signs and checks votes, and keeps what others need to check the newest decision.

    Each voter calls `sign`, and the leader joins a quorum's votes with `prove`. A receiver checks the result with
    `proves`, after `follow` if it has missed changes of view, and keeps it with `learn`. `between` returns what was
    kept, for a participant that is behind.

    Args:
        run_id: votes are valid for one run.
        signatures: of this participant.
        owner_signed: whether the run's owner has signed a removal of voters.
        config_hash: of the settings that all voters share.
    """

    def __init__(
        self, run_id: str, signatures: Signatures, owner_signed: Callable[[RemoveVoters], bool], config_hash: str = ""
    ) -> None:
        self._run = f"{run_id}\n{config_hash}"
        self._signatures = signatures
        self.owner_signed = owner_signed
        self.newest = Proof()
        """The proof of the newest decision that is known."""
        self.view_changes: tuple[ProvenDecision, ...] = ()
        """The last decisions that changed the view, the newest last."""
        self.recent: tuple[ProvenDecision, ...] = ()
        """The last decisions, the newest last, so that others learn what the steps that they missed did."""
        self.removals: tuple[RemoveVoters, ...] = ()
        """The orders by which the run's owner has removed voters of the present view."""

    # Votes

    def sign(self, view: CommittedView, ballot: int, decision: Decision, vote: Vote = Vote.ACCEPT) -> bytes:
        """Return this participant's vote for a decision."""
        return self._signatures.sign(self._text(view, ballot, decision, vote))

    def is_vote(
        self,
        view: CommittedView,
        ballot: int,
        decision: Decision,
        peer: str,
        signature: bytes,
        vote: Vote = Vote.ACCEPT,
    ) -> bool:
        """Whether a peer has signed a vote for this decision."""
        return self._signatures.verify(peer, self._text(view, ballot, decision, vote), signature)

    def _text(self, view: CommittedView, ballot: int, decision: Decision, vote: Vote) -> bytes:
        head = f"tessera/{vote.value}/2\n{self._run}\n{decision.slot}\n{ballot}\n".encode()
        return head + view.digest + decision.digest

    # Promises

    def sign_promise(self, view: CommittedView, slot: int, ballot: int) -> bytes:
        """Return this voter's promise to follow a ballot."""
        return self._signatures.sign(self._promise(view, slot, ballot))

    def is_promise(self, view: CommittedView, slot: int, ballot: int, peer: str, signature: bytes) -> bool:
        """Whether a peer has promised to follow a ballot."""
        return self._signatures.verify(peer, self._promise(view, slot, ballot), signature)

    def is_mandate(self, view: CommittedView, slot: int, ballot: int, proof: Proof) -> bool:
        """Whether a quorum of this view has promised to follow a ballot."""
        return self._is_of_quorum(view, proof, partial(self.is_promise, view, slot, ballot))

    def _promise(self, view: CommittedView, slot: int, ballot: int) -> bytes:
        return f"tessera/promise/1\n{self._run}\n{slot}\n{ballot}\n".encode() + view.digest

    # Proposals

    def propose(self, slot: int, ballot: int, decision: Decision) -> SignedProposal:
        """Return this leader's proposal, signed."""
        text = self._proposal(slot, ballot, decision.digest)
        return SignedProposal(slot, ballot, decision.digest, self._signatures.sign(text))

    def has_proposed(self, leader: str, proposal: SignedProposal) -> bool:
        """Whether a leader has signed a proposal."""
        text = self._proposal(proposal.slot, proposal.ballot, proposal.digest)
        return self._signatures.verify(leader, text, proposal.signature)

    def proves_lie(self, leader: str, proof: Equivocation) -> bool:
        """Whether a leader has made two proposals with one ballot.

        Slot 1 is exempt: a leader that restarts in it may have forgotten what it has proposed.
        """
        first = proof.first
        second = proof.second
        same_ballot = (first.slot, first.ballot) == (second.slot, second.ballot)
        conflict = same_ballot and first.slot > 1 and first.digest != second.digest
        return conflict and self.has_proposed(leader, first) and self.has_proposed(leader, second)

    def _proposal(self, slot: int, ballot: int, digest: bytes) -> bytes:
        return f"tessera/propose/1\n{self._run}\n{slot}\n{ballot}\n".encode() + digest

    # Receipts

    def confirm(self, slot: int, counted: Work) -> bytes:
        """Return this participant's receipt, which confirms that `counted` is the work that it has seen."""
        return self._signatures.sign(self._receipt(slot, counted))

    def is_receipt(self, slot: int, counted: Work, peer: str, signature: bytes) -> bool:
        """Whether a peer has signed a receipt for this work."""
        return self._signatures.verify(peer, self._receipt(slot, counted), signature)

    def signers(
        self, slot: int, work: Work, stages: Mapping[str, int], receipts: Mapping[str, bytes], *, flows: bool = False
    ) -> set[str]:
        """Return the peers whose receipt agrees with a step's work. `stages`: of all who took part."""
        expected = expected_work(work, stages, receipts, flows=flows)
        return {peer for peer, seen in expected.items() if self.is_receipt(slot, seen, peer, receipts[peer])}

    def _receipt(self, slot: int, counted: Work) -> bytes:
        return f"tessera/work/1\n{self._run}\n{slot}\n".encode() + digest(counted)

    # Sums

    def sign_sum(self, order: tuple[int, int, int], chunk: int, result: SignedSum) -> SignedSum:
        """Sign a chunk of an average. `order`: slot, ballot and number of the order that began the round."""
        return replace(result, signature=self._signatures.sign(self._sum(order, chunk, result)))

    def is_sum(self, order: tuple[int, int, int], chunk: int, peer: str, result: SignedSum) -> bool:
        """Whether a peer has signed a chunk of an average in this round."""
        return self._signatures.verify(peer, self._sum(order, chunk, result), result.signature)

    def _sum(self, order: tuple[int, int, int], chunk: int, result: SignedSum) -> bytes:
        return f"tessera/sum/1\n{self._run}\n".encode() + digest((order, chunk, replace(result, signature=b"")))

    # Statements about work

    def has_signed(self, peer: str, text: bytes, signature: bytes) -> bool:
        """Whether a peer has signed a text that names its run and its purpose itself."""
        return self._signatures.verify(peer, text, signature)

    def sign_statement(self, kind: str, statement: object) -> bytes:
        """Return this participant's signature of a value."""
        return self._signatures.sign(self._statement(kind, statement))

    def has_stated(self, peer: str, kind: str, statement: object, signature: bytes) -> bool:
        """Whether a peer has signed a value."""
        return self._signatures.verify(peer, self._statement(kind, statement), signature)

    def _statement(self, kind: str, statement: object) -> bytes:
        return f"tessera/check/1\n{self._run}\n{kind}\n".encode() + digest(statement)

    # Proofs

    def prove(self, view: CommittedView, ballot: int, votes: Mapping[str, bytes]) -> Proof:
        """Combine a quorum's votes (peer id -> signature) into a proof."""
        signed = dict(zip(view.route_indices(list(votes)), votes.values(), strict=True))
        return Proof(view.number, ballot, signed, self.removals if view.removed else ())

    def proves(self, view: CommittedView, proven: ProvenDecision, vote: Vote = Vote.ACCEPT) -> bool:
        """Whether a quorum of this view has voted for the decision."""
        is_signed = partial(self.is_vote, view, proven.proof.ballot, proven.decision, vote=vote)
        return self._is_of_quorum(view, proven.proof, is_signed)

    def _is_of_quorum(self, view: CommittedView, proof: Proof, is_signed: Callable[[str, bytes], bool]) -> bool:
        """Whether a proof has valid signatures of a quorum, given the owner's removals of voters that it carries."""
        removed = {peer for message in proof.removals if self.owner_signed(message) for peer in named(view, message)}
        if removed != view.removed and (removed or view.committee):  # who votes in a committee depends on them
            view = replace(view, removed=frozenset(removed))
        if proof.view_number != view.number or len(proof.votes) < view.quorum:
            return False
        signed = 0
        for number, signature in proof.votes.items():
            peer = view.members[number].peer_id if 0 <= number < len(view.members) else ""
            if peer not in removed and not view.is_outside_committee(peer) and is_signed(peer, signature):
                signed += 1
            if signed >= view.quorum:
                return True
        return False

    def follow(self, view: CommittedView, changes: Iterable[ProvenDecision]) -> CommittedView:
        """Return the view to which these changes lead from a known one; it stays at the first that is not proven."""
        for change in changes:
            if change.decision.view_number > view.number:
                if not self.proves(view, change):
                    break
                view = change.decision.view
        return view

    def learn(self, proven: ProvenDecision, earlier: Iterable[ProvenDecision]) -> None:
        """Keep the proof of a decision that was taken, and the changes of view that lead to it."""
        self.newest = proven.proof
        learned = [*earlier, proven]
        changes = [entry for entry in learned if entry.changes_view]
        self.view_changes = _newest(_continued(self.view_changes, changes), MAX_VIEW_CHANGES)
        kept = min(MAX_RECENT, max(1, MAX_RECENT_VOTERS // len(proven.decision.committee or proven.decision.members)))
        self.recent = _newest(_continued(self.recent, learned), kept)

    def between(self, slot: int, newest: int) -> tuple[ProvenDecision, ...]:
        """Return the decisions after a slot and before the newest one, as far as they are kept.

        A participant that knows no decision, whose slot is negative, gets the changes of view only.
        """
        known = {proven.decision.slot: proven for proven in (*self.view_changes, *(self.recent if slot >= 0 else ()))}
        return tuple(known[number] for number in sorted(known) if slot < number < newest)

    def missed(self, view: CommittedView, earlier: Iterable[ProvenDecision]) -> Iterator[ProvenDecision]:
        """Yield the earlier decisions whose proofs hold, beginning with a known view."""
        for proven in earlier:
            if self.proves(view, proven):
                view = proven.decision.view
                yield proven


def leading(decisions: Iterable[ProvenDecision], nbytes: int) -> tuple[ProvenDecision, ...]:
    """Return the first decisions, as many as fit into these bytes, and at least one."""
    taken: list[ProvenDecision] = []
    for proven in decisions:
        nbytes -= proven.weight
        if taken and nbytes < 0:
            break
        taken.append(proven)
    return tuple(taken)


def _newest(decisions: tuple[ProvenDecision, ...], count: int) -> tuple[ProvenDecision, ...]:
    """Return the last decisions, at most `count`, within the bounds on bytes and roster entries."""
    count = min(count, most_kept(decisions[-1].decision)) if decisions else count
    return leading(reversed(decisions[-count:]), MAX_KEPT_BYTES)[::-1]


def most_kept(newest: Decision) -> int:
    """Return how many decisions with such a roster one list may keep."""
    return max(2, MAX_KEPT_ENTRIES // max(1, len(newest.roster)))


def _continued(known: tuple[ProvenDecision, ...], later: Iterable[ProvenDecision]) -> tuple[ProvenDecision, ...]:
    """Append decisions that are newer than the last one."""
    newest = known[-1].decision.slot if known else -1
    return (*known, *(proven for proven in later if proven.decision.slot > newest))


def named(view: CommittedView, message: RemoveVoters) -> frozenset[str]:
    """Return the members of a view that a removal names.

    A removal is for one view. It is valid for later ones while they may still have all the voters that it names, as
    each change of view since then may have removed one of them.
    """
    if not view.number - len(message.voters) <= message.view_number <= view.number:
        return frozenset()
    # A member with a later `since` was admitted again after the removal.
    members = (member for member in view.members if member.since <= message.view_number)
    return frozenset(member.peer_id for member in members if message.voters.get(member.peer_id) == member.generation)
