"""Which participant serves which stage: the committed log of assignments, and the share of the model that each may
hold.

Every decision carries, for each peer id, all stages that it was ever assigned to, the newest last. Replicas provide
state by this log alone; what a participant claims about its past does not count.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.membership_messages import StageRequest
from actors.steps.core.setup import StepSetup
from actors.steps.core.step_state import StepContext

Log = dict[str, tuple[int, ...]]
"""Peer id -> stages that it was ever assigned to, the newest last."""


def first_assignments(members: Iterable[Voter]) -> Log:
    """The log of the members that begin a run."""
    return {member.peer_id: (member.stage,) for member in members}


def allowed(setup: StepSetup, stages: Iterable[int]) -> bool:
    """Whether one participant may have held all these stages."""
    held = set(stages)
    if not all(0 <= stage < setup.stages for stage in held):
        return False
    return setup.stages == 1 or sum(setup.share(stage) for stage in held) <= setup.max_share + 1e-9


def held_by(decision: Decision, peer: str) -> set[int]:
    """Return the stages that count for a peer's share: its own, and those of all machines with tickets of its group.

    A ticket of a group is written `group/voucher`.
    """
    groups = {ticket.partition("/")[0] for ticket, holder in decision.tickets.items() if holder == peer}
    holders = {peer, *(holder for ticket, holder in decision.tickets.items() if ticket.partition("/")[0] in groups)}
    return {stage for holder in holders for stage in decision.assignments.get(holder, ())}


def groups_error(setup: StepSetup, before: Decision, after: Decision) -> str:
    """Why a decision must not be accepted, if it gives a group of tickets more than one share; else empty."""
    if after.assignments == before.assignments:  # as in every commit, and there may be thousands
        return ""
    for peer in after.tickets.values():
        if after.assignments.get(peer) != before.assignments.get(peer) and not allowed(setup, held_by(after, peer)):
            return f"the group of peer {peer[:12]} would have held more of the model than one participant may"
    return ""


def may_hold(context: StepContext, peer: str, stage: int) -> bool:
    """Whether a peer is assigned to a stage, and stays within its share."""
    held = context.decision.assignments.get(peer, ())
    honest = peer not in context.decision.liars_removed
    return honest and bool(held) and held[-1] == stage and allowed(context.setup, held_by(context.decision, peer))


def assignments_error(
    setup: StepSetup, before: Mapping[str, tuple[int, ...]], after: Mapping[str, tuple[int, ...]]
) -> str:
    """Why a decision with this log must not be accepted; empty if it may be."""
    if after == before:
        return ""
    for peer, held in before.items():
        if after.get(peer, ())[: len(held)] != held:
            return f"the assignments of peer {peer[:12]} would be forgotten"
    for peer, held in after.items():
        if held != before.get(peer) and not allowed(setup, held):
            return f"peer {peer[:12]} would have held stages {sorted(set(held))}, more of the model than one may"
    return ""


def tickets_error(before: Mapping[str, str], after: Mapping[str, str]) -> str:
    """Why a decision with these tickets must not be accepted; empty if it may be. A ticket is for one participant."""
    if after == before:
        return ""
    reused = next((ticket for ticket, peer in before.items() if after.get(ticket) != peer), None)
    return "" if reused is None else f"ticket {reused[:12]} would be used again"


def stage_for(
    context: StepContext,
    peer: str,
    wanted: StageRequest,
    strength: Mapping[int, float],
    decision: Decision | None = None,
) -> int | None:
    """The stage that a newcomer should serve: the one that limits the run; None where none may be given to it.

    Args:
        context: shared state.
        peer: the newcomer.
        wanted: its request.
        strength: stage -> tokens/s of those who serve it, and of those on their way to it.
        decision: with the tickets and assignments that count; None for the newest one.
    """
    setup, held = context.setup, held_by(decision or context.decision, peer)
    able = [stage for stage in range(setup.stages) if allowed(setup, (*held, stage))]
    able = [stage for stage in able if not wanted.memory or setup.needs(stage) <= wanted.memory]
    if wanted.preferred_stage in able:
        return wanted.preferred_stage
    return min(able, key=lambda stage: (strength.get(stage, 0.0), stage), default=None)


def strengths(context: StepContext, leaving: Iterable[str] = ()) -> dict[int, float]:
    """Stage -> tokens/s of its voters, and of participants that are assigned to it and do not vote yet."""
    found = dict.fromkeys(range(context.setup.stages), 0.0)
    gone = set(leaving)
    for peer, stage in serving(context).items():
        if peer not in gone:
            found[stage] += context.speeds.of(peer)
    return found


def serving(context: StepContext) -> dict[str, int]:
    """Peer -> stage, of voters and of reachable participants that do not vote yet; without spares."""
    spares = set(context.decision.spares)
    found = {member.peer_id: member.stage for member in context.view.members if member.peer_id not in spares}
    for peer in sorted(set(pending(context)) - spares):
        found[peer] = context.decision.assignments[peer][-1]
    return found


def pending(context: StepContext) -> list[str]:
    """Participants that are assigned to a stage, can be reached, and do not vote yet."""
    here = context.decision.assignments.keys() & context.peers.reachable - context.decision.liars_removed.keys()
    return [peer for peer in context.decision.assignments if context.view.member(peer) is None and peer in here]
