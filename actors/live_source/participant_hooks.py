"""What a live source adds to a participant's control process. Every run imports this file."""

from __future__ import annotations

from typing import TYPE_CHECKING

from actors.live_source.live_rows import OpenLiveRows

if TYPE_CHECKING:  # the registry of messages needs none of these
    from actors.participant.extension import ParticipantExtension, ParticipantParts


def extensions(parts: ParticipantParts) -> list[ParticipantExtension]:
    """Return the part that takes rows from the driver."""
    opener = parts.spec.tokens
    if not isinstance(opener, OpenLiveRows):
        return []
    from actors.live_source.participant import LiveSource

    return [LiveSource(parts, opener.timeout_s)]
