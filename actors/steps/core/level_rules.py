"""When a decision may change the level of a run. Pure functions."""

from __future__ import annotations

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.level_order import LevelOrder
from actors.steps.core.step_state import StepContext
from actors.transport.wire.levels import speaks


def newest_level(context: StepContext, peer: str) -> int:
    """Return the newest level of a participant's release. Until gossip names one, it is that of this release."""
    return context.peers.levels.get(peer) or context.setup.newest_level


def can_take_part(context: StepContext, peer: str) -> bool:
    """Whether a participant's release is new enough. One that seems too new may know of a later decision."""
    return newest_level(context, peer) >= context.decision.level


def member_levels(context: StepContext) -> dict[str, int | None]:
    """Return peer id -> newest level of all whom an upgrade concerns, or None for one that is away.

    In a hosted run, everybody who has had a stage is expected back, and may be a trustee or keep a checkpoint.
    """
    decision = context.decision
    here = context.peers.reachable
    assigned = (peer for peer in decision.assignments if not decision.is_barred(peer))
    expected = (peer for peer in assigned if context.setup.members_return or peer in here or peer in context.view.peers)
    return {peer: newest_level(context, peer) if peer in here else None for peer in expected}


def is_valid(context: StepContext, order: LevelOrder) -> bool:
    """Whether the owner has signed an order for the level after the decided one."""
    is_next = order.level == context.decision.level + 1
    return is_next and context.is_owners(order.text(context.setup.run_id), order.signature)


def next_level(context: StepContext, *, between_rounds: bool) -> tuple[int, LevelOrder | None]:
    """Return the level for a leader's proposal, with the owner's order if that raises it.

    A run begins at the newest level that all its founders speak.
    """
    if context.view.number == 0:
        return min(newest_level(context, peer) for peer in context.view.peers), None
    if between_rounds and (order := context.level_order) is not None:
        levels = member_levels(context).values()
        if all(order.without_absent if one is None else speaks(one, order.level) for one in levels):
            return order.level, order
    return context.decision.level, None


def level_error(context: StepContext, decision: Decision) -> str:
    """Return why a voter refuses the level of a proposal; empty if it does not."""
    order = decision.level_order
    known = context.decision
    if not speaks(context.setup.newest_level, decision.level):
        return f"this release does not speak level {decision.level}"
    if order is None and (context.view.number == 0 or decision.level == known.level):
        return ""
    if order is None or order.level != decision.level or not is_valid(context, order):
        return "the run's owner has not signed its level"
    return "" if decision.step == known.step else "it changes the level and the step at once"
