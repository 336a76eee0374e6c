"""Lets a run continue that was stored by a release without committees.

Today only a committee votes in a large run. In such an old run all members vote, until a change of view chooses a
committee. `voter_choice.py` asks these functions, so that it accepts the old views and proposals.
"""

from __future__ import annotations

from actors.steps.consensus.committed_view import CommittedView
from actors.steps.consensus.committee import seats
from actors.steps.consensus.decision import Decision


def lacks_committee(view: CommittedView, committee_size: int) -> bool:
    """Whether more members vote than a committee has seats."""
    return not view.committee and len(view.members) > seats(committee_size, view.liars)


def is_proposal_without_committee(view: CommittedView, committee_size: int, proposal: Decision) -> bool:
    """Whether such a release may have made this proposal. A new leader must repeat one that was accepted."""
    return lacks_committee(view, committee_size) and view.number > 0 and not proposal.committee
