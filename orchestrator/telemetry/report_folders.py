"""Finds the folder of a report by the name of its run."""

from __future__ import annotations

from pathlib import Path

from orchestrator.telemetry.config import TelemetryConfig

JOINED_REPORTS = "outputs/joined"
"""The folder that has a folder of reports for each guest, so that a run's own driver may use the same working
directory."""
REBUILT = "rebuilt.records"
"""The folder in a member's state directory with a ledger for each run of the club, made from its store. They have no
reports."""


def folder_of_run(run_id: str) -> Path:
    """Return the folder of a run that was started or joined from the working directory. It may not exist."""
    started = Path(TelemetryConfig().output) / run_id
    joined = (guest / run_id for guest in sorted(Path(JOINED_REPORTS).glob("*")))
    return next((folder for folder in (started, *joined) if folder.is_dir()), started)
