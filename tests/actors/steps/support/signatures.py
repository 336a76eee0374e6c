"""Signatures for tests whose peers are letters, and whose messages are written by hand."""

from __future__ import annotations

import hashlib
from dataclasses import replace

from actors.steps.consensus.committed_view import CommittedView
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.messages import Accepted, Decided
from actors.steps.consensus.proof import DecisionProofs, Proof
from actors.steps.shared.events import Received
from actors.steps.shared.step_state import StepContext

CONFIG = "same"
"""Hash of the settings that all participants share."""


class PeerSignatures:
    """Signs for one peer. Everybody can compute these signatures, and the tests do."""

    def __init__(self, me: str) -> None:
        self._me = me

    def sign(self, body: bytes) -> bytes:
        return hashlib.blake2b(self._me.encode() + b"/" + body).digest()

    def verify(self, peer_id: str, body: bytes, signature: bytes) -> bool:
        return PeerSignatures(peer_id).sign(body) == signature


def proofs_of(me: str, *, owner_signed: bool = True) -> DecisionProofs:
    """What a participant needs to sign its votes."""
    return DecisionProofs("", PeerSignatures(me), lambda message: owner_signed, CONFIG)


def proof_by(view: CommittedView, decision: Decision, peers: str | tuple[str, ...] = "", ballot: int = 0) -> Proof:
    """The votes of these members of a view; of all if none are given."""
    voters = peers or tuple(member.peer_id for member in view.members)
    return proofs_of("").prove(view, ballot, {peer: proofs_of(peer).sign(view, ballot, decision) for peer in voters})


def as_sent(context: StepContext, peer: str, message: object) -> list[Received]:
    """Return the events in which a message reaches a participant, signed as honest peers sign it.

    A participant that knows no view hears a decision from two peers, if one is not enough.
    """
    tensors = ("tensor",)
    match message:
        case Decided(decision) if message.proof == Proof():
            proven = replace(message, proof=proof_by(context.view, decision), earlier=())
            alone = context.view.number >= 0 or context.setup.stages == 1
            both = (peer,) if alone else (f"{peer}'s neighbour", peer)
            return [Received(one, proven, tensors) for one in both]
        case Accepted() if not message.signature and (proposer := context.paxos.proposer) and proposer.proposal:
            vote = proofs_of(peer).sign(context.view, message.ballot, proposer.proposal)
            return [Received(peer, replace(message, signature=vote), tensors)]
    return [Received(peer, message, tensors)]
