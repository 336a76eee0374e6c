"""Reads the reports and the serving records of earlier releases, which had fewer entries.

The results are for showing and counting. `tessera verify` compares what is stored.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_REPORT: dict[str, Any] = {
    "written": None,
    "max_group_share": None,
    "data": [],
    "history": [],
    "evaluations": [],
    "changes": [],
}
_SECTIONS: dict[str, dict[str, Any]] = {
    "progress": {
        "steps": 0,
        "total_steps": 0,
        "remaining_s": None,
        "training_s": None,
        "waiting": "",
        "checkpoint": None,
        "requests": None,
        "completion_tokens": 0,
    },
    "series": {"thinned": False, "steps_every": 1, "steps_missing": 0, "incidents_dropped": 0},
    "totals": {"steps_lost": 0},
}


def completed_report(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of a report.json with an empty value for each entry that its release did not write."""
    sections = {name: empty | stored.get(name, {}) for name, empty in _SECTIONS.items()}
    # Up to 0.13.0, only its sentence said that an incident had lasted until the end.
    incidents = [
        {"cut_short": "the run ended before" in incident["sentence"]} | incident
        for incident in stored.get("incidents", ())
    ]
    return {**_REPORT, **stored, **sections, "incidents": incidents}


def completed_row(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a row of a serving record. Without a prefix cache, a release wrote no `cached_tokens`."""
    return {"cached_tokens": 0} | stored
