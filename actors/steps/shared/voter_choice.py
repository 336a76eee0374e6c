"""Chooses the committee and the first leader that a decision names.

In a large run only a *committee* of the members votes. A leader completes each proposal with `with_voters`, and every
voter repeats the choice in `voters_error`, so a leader cannot pick its own voters. An open run's contributors never
vote. `consensus/committee.py` has the rules for the seats.
"""

from __future__ import annotations

from dataclasses import replace

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.committee import choose_committee
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.membership_messages import AdmissionRequest
from actors.steps.migrations.committees import is_proposal_without_committee, lacks_committee
from actors.steps.shared.step_state import StepContext


def new_member(context: StepContext, peer: str, join: AdmissionRequest) -> Voter:
    """Return the entry of a joiner in the next view."""
    return Voter(peer, join.report.generation, join.name, join.stage, _since(context))


def _since(context: StepContext) -> int:
    """Return `Voter.since` for a member that the next view admits."""
    return context.view.number + 1 if context.view.committee and context.view.number > 0 else 0


def with_voters(context: StepContext, draft: Decision) -> Decision:
    """Return a proposal with its committee, its first leader and the number of its view."""
    committee = _committee(context, draft)
    view = context.view
    leader = ""
    if committee and not draft.liars:  # a leader that may lie must not stay for as long as it likes
        me = context.me.peer_id
        here = context.peers.reachable
        # Prefer this participant itself, then a reachable member, then one that already votes.
        leader = min(committee, key=lambda peer: (peer != me, peer not in here, not view.has_vote(peer)))
    changes_view = committee != view.committee or draft.members != view.members
    number = view.number + 1 if changes_view else view.number
    return replace(draft, view_number=number, committee=committee, leader=leader)


def _committee(context: StepContext, decision: Decision) -> tuple[str, ...]:
    """Return the committee that a proposal must name; empty if all its members vote."""
    view = context.view
    is_settled = view.number > 0 and not lacks_committee(view, context.setup.committee_size)
    if decision.record is not None or (is_settled and decision.members == view.members):
        return view.committee
    # A commit, or a decision with the same members, has kept the committee above. Otherwise choose anew, and prefer the
    # present voters that stay.
    stay = set(decision.members) if view.number > 0 else set()
    # Ignore the owner's removals of voters: a proposal that was accepted before a removal is proposed again after it.
    seated = {peer for peer in view.committee or view.peers if view.member(peer) in stay}
    guests = set(decision.tickets.values())
    size = context.setup.committee_size
    eligible = [member for member in decision.members if member.peer_id not in decision.contributors]
    committee = choose_committee(eligible, seated, decision.group_by_peer, guests, size, view.liars)
    # An empty committee would let contributors vote, so an open run names its other members even if they are few.
    if committee or len(eligible) == len(decision.members):
        return committee
    return tuple(member.peer_id for member in eligible)


def voters_error(context: StepContext, decision: Decision) -> str:
    """Why a proposal with these voters must not be accepted; empty if it may be."""
    view = context.view
    if decision.members != view.members:
        since = _since(context)
        if any(member.since != since and view.member(member.peer_id) != member for member in decision.members):
            return "it changes how long a member has stayed"
    if decision.reserved != context.setup.layout.reserved:
        return "it changes the reserved stages"
    if decision.reserved and decision.contributors.issuperset(decision.view.peers):
        return "it has no member that may vote"
    is_of_earlier_release = is_proposal_without_committee(view, context.setup.committee_size, decision)
    if not is_of_earlier_release and decision.committee != _committee(context, decision):
        return "its committee is not the one that the rule chooses"
    leaders = decision.committee if decision.committee and not decision.liars else ("",)
    return "" if decision.leader in leaders else "it names a leader that may not lead"


def has_reachable_quorum(context: StepContext, decision: Decision) -> bool:
    """Whether the voters after a decision could decide. Members that are lost may not be declared dead yet."""
    view = decision.view
    return sum(voter.peer_id in context.peers.reachable for voter in view.voting) >= view.quorum
