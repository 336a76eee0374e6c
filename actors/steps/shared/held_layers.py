"""Reads from a decision which layers a key or its group has ever held, and whether it may have more. Pure functions.

They need no running protocol, so whoever has a proven decision can apply `layout.max_model_share` with them.
`stage_assignment.py` explains keys, groups and shares.
"""

from __future__ import annotations

from collections.abc import Iterable

from actors.steps.consensus.decision import Decision
from checkpoint.format.holdings import Holdings
from sharding.plan.layer_shares import LayerShares


def group_of(decision: Decision, peer: str) -> str:
    """Return who has one share of the model with a peer: its site or delegate, else its tickets' group, its ticket, or
    the peer itself."""
    return decision.group_by_peer.get(peer, peer)


def holdings_of(decision: Decision, model: LayerShares) -> Holdings:
    """Return what was held before this run, and all that it has assigned. A key takes its layers along into a group."""
    holdings = Holdings(decision.held_before)
    for peer, stages in decision.assignments.items():
        holdings.add(peer, group_of(decision, peer), holdings.of(peer) | model.layers(stages))
    return holdings


def layers_held(decision: Decision, model: LayerShares, *holders: str) -> frozenset[int]:
    """Return the layers that these `holders`, which are keys or groups, have ever had.

    The result is that of `holdings_of`, without the work for all other keys.
    """
    by_key = decision.assignments
    by_group = decision.stages_by_group
    stages = {stage for holder in holders for stage in (*by_key.get(holder, ()), *by_group.get(holder, ()))}
    return model.layers(stages) | decision.holdings_before.of(*holders)


def largest_share(holdings: Holdings, model: LayerShares) -> tuple[float, str]:
    """Return the largest share of the model that a group has ever held, and that group."""
    return max(((model.share(holdings.of(group)), group) for group in holdings.groups), default=(0.0, ""))


def refusal(decision: Decision, model: LayerShares, known: Holdings, peer: str, layers: Iterable[int]) -> str:
    """Why a peer must not be given the decryption keys of these layers of a sealed checkpoint; empty if it may be.

    The decision has to assign the layers to the peer now. The peer and its group each have to stay within the share, or
    to have held these layers before. Unlike `within_share`, this makes no exception for founders.

    Args:
        decision: a proven one.
        model: with the layout of the decision's run.
        known: what was held before the decision: by the checkpoint's manifest, and by the memory of the one who asks.
        peer: who wants the layers.
        layers: that it wants.
    """
    wanted = frozenset(layers)
    group = group_of(decision, peer)
    if decision.is_barred(peer):
        return "the run has removed this participant, as it has lied or cheated"
    if peer in decision.contributors:
        return "a contributor gets its stage from replicas, and no keys"
    if not wanted <= model.layers(decision.assignments.get(peer, ())[-1:]):
        return "the decision does not assign these layers to this participant"
    assigned = holdings_of(decision, model)
    for who, holders in (("this participant", (peer,)), (f"its group {group}", (peer, group))):
        held = known.of(*holders) | assigned.of(*holders)
        if not (model.allows(held) or wanted <= known.of(*holders)):
            share = model.share(held)
            return f"{who} would have held {share:.0%} of the model, more than layout.max_model_share={model.limit:g}"
    return ""
