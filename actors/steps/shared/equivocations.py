"""Detects a leader that *equivocates*: that signs two different proposals with one ballot.

A lying leader sends each voter only one of its proposals. So voters tell the next leader what they have seen, and that
leader compares. The two signatures prove the lie, and a decision then removes the liar for good.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from actors.steps.consensus.decision import Equivocation, SignedProposal
from actors.steps.shared.step_state import StepContext


def see(context: StepContext, proposal: SignedProposal) -> bool:
    """Remember a proposal; returns whether the owner of its ballot has signed it for the slot under way."""
    leader = context.view.ballot_owner(context.paxos.slot, proposal.ballot).peer_id
    if proposal.slot != context.paxos.slot or not context.proofs.has_proposed(leader, proposal):
        return False
    first = context.proposals.setdefault(proposal.ballot, proposal)
    proof = Equivocation(first, proposal)
    if first.digest != proposal.digest and context.proofs.proves_lie(leader, proof):
        context.proven_liars.setdefault(leader, proof)
    return True


def newest(context: StepContext) -> SignedProposal | None:
    """Return the proposal with the highest ballot that was seen in the slot under way."""
    return context.proposals[max(context.proposals)] if context.proposals else None


def removals_error(
    context: StepContext, before: Mapping[str, Equivocation], after: Mapping[str, Equivocation], members: Iterable[str]
) -> str:
    """Why a decision that removes these liars must not be accepted; empty if it may be."""
    if any(after.get(peer) != proof for peer, proof in before.items()):
        return "a participant that has lied would be forgotten"
    for peer, proof in after.items():
        if peer not in before and not context.proofs.proves_lie(peer, proof):
            return f"nothing proves that {context.name(peer)} has lied"
    returning = sorted(after.keys() & set(members))
    return f"{context.name(returning[0])} has lied, and would have a vote" if returning else ""
