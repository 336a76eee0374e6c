"""What an open run adds to a participant's control process. Every run imports this file, and no other without need."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from actors.interface.spec import ParticipantSpec
from actors.steps.consensus.contributors import MachineName
from checkpoint.format.manifest import OPEN

if TYPE_CHECKING:  # the registry of messages imports this file, and needs none of these
    from actors.participant.extension import ParticipantExtension, ParticipantParts


def extensions(parts: ParticipantParts) -> list[ParticipantExtension]:
    """Return the part of a participant that lives among strangers."""
    if not parts.spec.layout.reserved_stages:
        return []
    from actors.open_run.member import OpenRunMember

    return [OpenRunMember(parts)]


def position_notes(spec: ParticipantSpec) -> dict[str, Any]:
    """Mark a checkpoint whose loss strangers have reported, so that nobody refuses it for that loss."""
    return {OPEN: True} if spec.layout.reserved_stages else {}


def shows_traffic(spec: ParticipantSpec) -> bool:
    """A contributor lends a home's link, and wants to know what that has cost."""
    return MachineName.parse(spec.name) is not None
