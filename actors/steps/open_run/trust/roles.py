"""The roles in an open run. Pure.

*Contributors* are strangers, who may vanish or lie. Everybody else is a *founder*. In each stage, a founder has every
commit. So if all contributors vanish, only their work in the current round is lost, and if they contradict a founder,
the founder is believed.

An *open stage* is one that contributors may serve. With `layout.holders`, its founders are spares on CPUs, called
*holders*, which keep its state current. `Decision.holders` is something else: all members that have a commit's average.
"""

from __future__ import annotations

from actors.steps.consensus.contributors import SITE
from actors.steps.shared.step_state import StepContext

HOLDER = "holder"
"""What a holder's role is called in the status."""


def is_contributor_ticket(ticket: str, group: str) -> bool:
    """Whether a participant of an open run with this ticket and this group in its certificate is a contributor."""
    return bool(ticket) and not group.startswith(SITE)


def is_contributor(context: StepContext, peer: str) -> bool:
    """Whether a participant is a contributor. Its certificate says so until a decision has assigned it a stage."""
    if not context.setup.layout.reserved_stages:
        return False
    if peer == context.me.peer_id:
        return is_contributor_ticket(context.setup.ticket, context.setup.group)
    peers = context.peers
    by_certificate = is_contributor_ticket(peers.tickets.get(peer, ""), peers.groups.get(peer, ""))
    return peer in context.decision.contributors or (by_certificate and peer not in context.decision.assignments)


def is_holder(context: StepContext, peer: str) -> bool:
    """Whether a participant is a founder that keeps the state of an open stage without computing it."""
    decision = context.decision
    if not context.setup.layout.holders or peer not in decision.spares or peer in decision.contributors:
        return False
    stages = decision.assignments.get(peer, ())
    return bool(stages) and stages[-1] not in decision.reserved


def site_of(context: StepContext, peer: str) -> str:
    """Return the site whose network link a member shares with others; empty if it is in none.

    A contributor is never in a site, because only the run's owner can put a key into one.
    """
    group = context.decision.group_by_peer.get(peer, "")
    return group if group.startswith(SITE) and peer not in context.decision.contributors else ""
