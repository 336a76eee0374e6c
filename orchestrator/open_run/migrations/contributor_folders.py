"""Release 0.7.0 gave each participant of a contributor a folder beside hers, with a file that names its start."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

from actors.participant.storage.state_dir import joined_folders
from orchestrator.run.local.join_lock import running_join
from orchestrator.tickets.ticket import Ticket


def take_over_former_folders(folder: Path, ticket: Ticket, start: str) -> None:
    """Move the participant of this start into the contributor's `folder`, and delete those of earlier starts."""
    for former in joined_folders(ticket.run_id):
        mark = former / "start"
        if not mark.exists() or running_join(former) is not None:
            continue
        if former.name == ticket.name and mark.read_text() == start:
            with contextlib.suppress(OSError):  # it then begins without its snapshot
                (former / ticket.name).rename(folder / ticket.name)
        shutil.rmtree(former, ignore_errors=True)
