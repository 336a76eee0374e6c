"""Keeps what each grant of scores has spent on this machine's disk, so that a restart does not renew its budget."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

from actors.club.agreed_file import Agreed
from actors.inference.serving.grants import SpentScores
from actors.participant.storage.state_dir import state_folder


class StoredSpentScores(SpentScores):
    """Each grant has a file with one number. All participants of this user on this machine share it.

    Args:
        club: the member's folder, if the participant is one of a club.
        run: the first timeline of its run.
    """

    def __init__(self, club: Path | None = None, run: int = 0) -> None:
        super().__init__()
        self._club = club
        self._run = run

    def standing_budget(self, grant: str) -> int:
        """See `SpentScores`."""
        return 0 if self._club is None else Agreed.read(self._club, self._run).scores.get(grant, 0)

    def spend(self, grant: str, tokens: int, budget: int) -> int:
        """See `SpentScores`."""
        try:
            (folder := state_folder() / "grants").mkdir(mode=0o700, parents=True, exist_ok=True)
            with open(os.open(folder / grant, os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0) as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                spent = int(file.read(32) or 0)
                if 0 < tokens <= budget - spent:
                    os.pwrite(file.fileno(), b"%d\n" % (spent + tokens), 0)  # it only grows, so nothing old remains
                    if not spent:  # a power cut could leave a new file empty, which would renew the whole budget
                        os.fsync(file.fileno())
        except ValueError:
            raise OSError("its file is damaged, or its user has no folder for state") from None
        return budget - spent
