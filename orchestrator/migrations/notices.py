"""Reads the notices of a club that earlier releases have signed. The caller has verified the signature.

A *club* is a group that trains and serves a model together. Its *notice* is the signed description of its current run,
and a *charter* in it names the trustees who can open its checkpoints.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from actors.migrations.levels import LAST_LEVEL

_LEVEL_OF_0_5 = 11


def has_no_versions(stored: Mapping[str, Any]) -> bool:
    """Return whether release 0.5.0 has written a notice. Its clubs have one version, which only the settings show."""
    return "phase" not in stored


def lacking_fields(stored: Mapping[str, Any], authority: str) -> dict[str, Any]:
    """Return the fields that a notice of release 0.5.0 leaves to its settings. Raises KeyError, TypeError."""
    settings = stored["settings"]
    is_founded = bool(stored.get("founders"))
    fields: dict[str, Any] = {}
    if has_no_versions(stored):
        founded_phase = "serving" if settings.get("serve.only") else "training"
        fields |= {"phase": founded_phase if is_founded else "gathering", "level": _LEVEL_OF_0_5}
    if is_founded and not stored.get("charters") and stored.get("version", 1) == 1:
        trustees = settings["checkpoint.trustees"]
        charter = {  # each notice of the club gives the same
            "training": stored["run_id"],
            "trustees": trustees,
            "threshold": settings.get("checkpoint.threshold") or len(trustees) // 2 + 1,
            "owner": settings["checkpoint.owner"],
            "host": stored["host"],
            "authority": authority,
        }
        fields["charters"] = [charter]
    return fields


def has_code_of_charter(notice_level: int) -> bool:
    """Whether the labs of a stored notice were given its charter's code to compare, and not that of its terms.

    Release 0.11.0 did so, and some lab may have yet to approve such a founding.
    """
    return notice_level < LAST_LEVEL
