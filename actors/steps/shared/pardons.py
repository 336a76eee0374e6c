"""The rules by which a decision may lift a conviction. Pure functions.

A member whose work was proven wrong is *convicted*, and barred from the run. The run's owner can sign a `Pardon`. A
leader then proposes it, and each voter checks the proposal with `pardons_error`.
"""

from __future__ import annotations

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.pardon import MAX_PARDONED, Pardon
from actors.steps.shared.step_state import StepContext


def is_valid(context: StepContext, pardon: Pardon) -> bool:
    """Whether the owner has signed a pardon for a conviction that stands. One that was used before does not count."""
    known = context.decision
    return (
        pardon.peer in known.convicted
        and known.pardoned_until(pardon.peer) < pardon.step_id <= context.step_id
        and len(pardons_with(known, pardon)) <= MAX_PARDONED
        and context.is_owners(pardon.text(context.setup.run_id), pardon.signature)
    )


def pardons_with(known: Decision, pardon: Pardon) -> tuple[Pardon, ...]:
    """Return the pardons of the decision that grants a further one."""
    return (*(earlier for earlier in known.pardons if earlier.peer != pardon.peer), pardon)


def pardons_error(context: StepContext, decision: Decision) -> str:
    """Return why a voter refuses the pardons of a proposal; empty if it does not."""
    known = context.decision
    pardons = decision.pardons
    if pardons == known.pardons:
        return ""
    if pardons and pardons == pardons_with(known, pardons[-1]) and is_valid(context, pardons[-1]):
        return ""
    return "it changes the pardons without the signature of the run's owner"
