"""Keeps what each grant of scores has spent on this machine's disk, so that a restart does not renew its budget."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable

from actors.inference.serving.grants import SpentScores
from actors.interface.spec import ParticipantSpec
from actors.participant.storage.state_dir import state_folder
from sharding.extensions import Hook

_STANDING_BUDGETS: Hook[Callable[[ParticipantSpec, str], int]] = Hook("actors", "participant_hooks", "standing_budget")
"""Takes the id of a grant without signatures, and returns the budget that an extension such as a club gives it."""


class StoredSpentScores(SpentScores):
    """Each grant has a file with one number. All participants of this user on this machine share it.

    Args:
        spec: the participant. Without one, no standing grant has a budget.
    """

    def __init__(self, spec: ParticipantSpec | None = None) -> None:
        super().__init__()
        self._spec = spec

    def standing_budget(self, grant: str) -> int:
        """See `SpentScores`."""
        if self._spec is None:
            return 0
        return sum(budget(self._spec, grant) for budget in _STANDING_BUDGETS.all())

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
