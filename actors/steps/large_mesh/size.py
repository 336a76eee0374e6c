"""When a run has outgrown a link between each two members. Every run asks that after each change of view."""

from __future__ import annotations

from actors.steps.shared.step_state import StepContext

LINK_SHARE = 3 / 8
"""The fraction of a participant's links, for averaging. The others are for microbatches, orders and gossip."""


def is_large(context: StepContext) -> bool:
    """Whether there are too many members for a link between each two. Only then is `EVERYONE` an address."""
    return len(context.view.members) > context.setup.max_links


def averaging_links(context: StepContext) -> int:
    """Return with how many replicas one may exchange slices; 0 if there is no bound."""
    setup = context.setup
    if setup.averaging_links:
        return setup.averaging_links
    return int(LINK_SHARE * setup.max_links) if is_large(context) else 0
