"""What an open run leaves to its founders. Pure functions. In any other run, every participant counts as a founder.

In each stage, a founder has every commit. So contributors that all vanish cost only their work in the round under way,
and where they contradict a founder, the founder is believed.

With `layout.holders`, the founders that are spares of an open stage are its *holders*. `Decision.holders` is something
else: all members that have a commit's average.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from actors.steps.consensus.contributors import SITE, is_contributor_ticket

if TYPE_CHECKING:
    from actors.steps.shared.step_state import StepContext

HOLDER_TIMEOUTS = 15
"""The minimum timeouts that a holder's CPU gets for a pass, beyond the time that a GPU gets."""


def is_contributor(context: StepContext, peer: str) -> bool:
    """Whether a participant is a contributor, by a decision or by its certificate."""
    setup = context.setup
    if not setup.layout.reserved_stages:
        return False
    if peer == context.me.peer_id:
        return is_contributor_ticket(setup.ticket, setup.group)
    known = context.peers
    by_certificate = is_contributor_ticket(known.tickets.get(peer, ""), known.groups.get(peer, ""))
    return peer in context.decision.contributors or (by_certificate and peer not in context.decision.assignments)


def counts_against(context: StepContext, witness: str, subject: str) -> bool:
    """Whether one participant's word about another one counts."""
    return not is_contributor(context, witness) or is_contributor(context, subject)


def founders_among(context: StepContext, peers: Iterable[str]) -> list[str]:
    """Return those of the participants that are no contributors, in their order."""
    if not context.setup.layout.reserved_stages:
        return list(peers)
    return [peer for peer in peers if not is_contributor(context, peer)]


def site_of(context: StepContext, peer: str) -> str:
    """Return the site whose link a member shares; empty for none. Only the run's owner can put a key into a site."""
    group = context.decision.group_by_peer.get(peer, "")
    return group if group.startswith(SITE) and peer not in context.decision.contributors else ""


def holders_of(context: StepContext, stage: int) -> list[str]:
    """Return the members that are holders of a stage, also those that cannot be reached."""
    return [member.peer_id for member in context.view.replicas(stage) if context.is_holder(member.peer_id)]


def is_kept_free(context: StepContext, peer: str, stage: int) -> bool:
    """Whether a holder leaves disputes to the others, so that no commit has to wait for a pass on a CPU."""
    here = [holder for holder in holders_of(context, stage) if holder in context.peers.reachable]
    return len(here) > 1 and peer == here[0]


def is_trusted_source(context: StepContext, peer: str) -> bool:
    """Whether a participant's word about its stage's state counts. In a run with holders, only a founder's does."""
    return not (context.setup.layout.has_holders and is_contributor(context, peer))


def is_last_founder(context: StepContext, peer: str) -> bool:
    """Whether a member's stage of an open run would have only contributors without it."""
    member = context.view.member(peer)
    if member is None or not context.setup.layout.reserved_stages:
        return False
    return founders_among(context, (one.peer_id for one in context.view.replicas(member.stage))) == [peer]


def is_overdue_source(context: StepContext, peer: str, stage: int) -> bool:
    """Whether a contributor has had its time to give a stage's state to a founder that has lost it."""
    return is_contributor(context, peer) and context.now >= context.times.fetch_ends_by.get(stage, context.now + 1)
