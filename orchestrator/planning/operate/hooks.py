"""What the planner adds to `tessera status`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from actors.interface.status import MeshStatus
from orchestrator.config.loading import from_yaml

if TYPE_CHECKING:
    from orchestrator.run.control.run_connection import RunConnection


def status_highlight(connection: RunConnection, status: MeshStatus) -> str:
    """Return what the contributors of an open run add to its speed; nothing for another run."""
    if not status.is_open:
        return ""
    from orchestrator.planning.present_gain import gain_sentence, present_gain

    gain = present_gain(from_yaml(connection.config_text()), status)
    return "" if gain is None else gain_sentence(gain)
