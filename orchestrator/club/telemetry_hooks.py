"""How a club's run is shown. Every run imports this file, and only a club's any other."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from actors.club.traits import MEMBERS_RETURN
from actors.interface.status import MeshStatus
from orchestrator.telemetry.incidents.absence_style import AbsenceStyle


def status_style(status: MeshStatus) -> AbsenceStyle | None:
    """Return the style for the status of a club's run."""
    return _calm_style() if MEMBERS_RETURN in status.traits else None


def status_keys(status: MeshStatus) -> dict[str, object]:
    """Return the club's keys of `tessera status --json`, which every run has."""
    return {MEMBERS_RETURN: MEMBERS_RETURN in status.traits}


def settings_style(settings: Mapping[str, Any]) -> AbsenceStyle | None:
    """Return the style for the report of a club's run."""
    return _calm_style() if settings.get("mesh", {}).get("hosted") else None


def _calm_style() -> AbsenceStyle:
    from orchestrator.club.member_page.absences import CalmAbsences

    return CalmAbsences()
