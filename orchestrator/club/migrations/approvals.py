"""Reads what the labs of release 0.11.0 have approved."""

from __future__ import annotations

from pathlib import Path

from orchestrator.club.formats.approval_files import APPROVED, CONFIRMED, is_confirmed, mark_approved
from orchestrator.club.formats.notice import stored_notice


def migrate_approval(folder: Path) -> None:
    """Store the terms of a founding that release 0.11.0 has approved. Raises OSError, ConfigError.

    That release has noted only the charter, so this has to happen before another founding replaces the stored one.
    """
    authority = folder / folder.name / "ca.pem"
    if (folder / APPROVED).exists() or not ((folder / CONFIRMED).exists() and authority.exists()):
        return
    stored = stored_notice(folder, authority.read_bytes())
    if stored is not None and stored.is_founded_in_advance and is_confirmed(folder, stored.charters[0]):
        mark_approved(folder, stored)
