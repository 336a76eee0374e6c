"""The files in a member's folder that say what its person has confirmed and approved."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

from checkpoint.sealing.format.charter import Charter
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.formats.approval import Terms, terms_of
from orchestrator.club.formats.notice import Notice, stored_notice

CONFIRMED = "confirmed.charter"
"""The file in a founder's folder with the hash of the first charter, once its person has confirmed it."""
APPROVED = "approved.json"
"""The file in a lab's folder with the terms of the run that it has approved last."""


def is_confirmed(folder: Path, charter: Charter) -> bool:
    """Whether this machine's person has confirmed a first charter."""
    mark = folder / CONFIRMED
    return mark.exists() and mark.read_bytes() == charter.digest.encode()


def mark_confirmed(folder: Path, charter: Charter) -> None:
    """Store that this machine's person has confirmed a first charter. Raises OSError."""
    with atomic_write(folder / CONFIRMED) as file:
        file.write(charter.digest.encode())


def approved_terms(folder: Path) -> Terms | None:
    """Return what a lab has approved last; None for a member who has only confirmed founders, or nothing."""
    try:
        terms = json.loads((folder / APPROVED).read_bytes())
    except FileNotFoundError:
        return None
    except ValueError:
        terms = None
    return terms if isinstance(terms, dict) else {}  # a damaged file approves nothing, so the lab is asked again


def mark_approved(folder: Path, notice: Notice) -> None:
    """Store that this machine's person has agreed to the run of a notice. Raises OSError."""
    if notice.is_founded_in_advance or (folder / APPROVED).exists():
        _store_terms(folder, notice)
    mark_confirmed(folder, notice.charters[0])


def approve_last_hosted(folder: Path, charters: tuple[Charter, ...]) -> None:
    """Let a lab that is no longer the host be asked, as the others are, about all but its own last run.

    Raises OSError, ConfigError.
    """
    stored = stored_notice(folder, (folder / folder.name / "ca.pem").read_bytes())
    if stored is not None and stored.labs is not None and not (folder / APPROVED).exists():
        _store_terms(folder, replace(stored, charters=charters))


def _store_terms(folder: Path, notice: Notice) -> None:
    with atomic_write(folder / APPROVED) as file:
        file.write(json.dumps(terms_of(notice), indent=1).encode())
