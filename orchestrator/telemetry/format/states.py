"""Symbols and names for the states of participants, and questions about a status that several displays share.

Each participant learns by gossip who is present, and reports a hash of that *view*. The *observer* is the participant
from which a status comes.
"""

from __future__ import annotations

from collections.abc import Iterable

from actors.interface.status import MeshStatus

STATES = {
    "active": ("●", "green"),
    "joining": ("◐", "yellow"),
    "suspect": ("◍", "yellow"),
    "draining": ("◑", "cyan"),
    "left": ("◌", "bright_black"),
    "dead": ("○", "red"),
}
"""Symbol and colour of each state. The symbols alone distinguish the states."""
ABSENT = ("dead", "left")


def empty_stages(status: MeshStatus) -> list[int]:
    """Return the stages of which no participant is here."""
    served = {member.stage for member in status.participants if member.state not in ABSENT}
    return [stage for stage in range(status.stages) if stage not in served]


def group_name(group: str, participants: Iterable[str]) -> str:
    """Return the display name of a group with a common limit on its share of the model: `site-ada` is Ada if a
    participant has that name."""
    if group == "site-cluster":
        return "the owner's machines"
    return next((name for name in participants if f"site-{name.lower()}" == group), group)


def members_with_other_view(status: MeshStatus) -> list[str]:
    """Return the names of members that last reported another view hash than the observer's."""
    return [
        member.name
        for member in status.participants
        if member.state not in ("dead", "left") and member.view and member.view != status.view
    ]
