"""Tells the members on which a run relies from strangers. Pure.

Every participant counts as a *founder*, unless the `TrustPolicy` takes it for a stranger, who may vanish or lie.
"""

from __future__ import annotations

from collections.abc import Iterable

from actors.steps.shared.step_state import StepContext


def founders_among(context: StepContext, peers: Iterable[str]) -> list[str]:
    """Return the founders among `peers`, in the same order."""
    return context.trust.founders_among(peers)


def trusts_tensors(context: StepContext) -> bool:
    """Whether no member may have made up the activations or gradients that it sends."""
    return not (context.view.tolerated or context.decision.contributors & context.view.peers)
