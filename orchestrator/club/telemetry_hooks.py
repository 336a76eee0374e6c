"""How a club's run is shown. Every run imports this file, and only a club's any other."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from actors.interface.status import MeshStatus
from orchestrator.telemetry.incidents.absence_style import AbsenceStyle


def status_style(status: MeshStatus) -> AbsenceStyle | None:
    """Return the style for the status of a club's run."""
    return _calm_style() if status.members_return else None


def settings_style(settings: Mapping[str, Any]) -> AbsenceStyle | None:
    """Return the style for the report of a club's run."""
    return _calm_style() if settings.get("mesh", {}).get("hosted") else None


def _calm_style() -> AbsenceStyle:
    from orchestrator.club.member_page.absences import CalmAbsences

    return CalmAbsences()
