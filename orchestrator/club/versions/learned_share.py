"""How much of an accepted file a version has learned. Its `train.seq_len` may have cut rows, or left them out."""

from __future__ import annotations

import contextlib
from pathlib import Path

import numpy as np

from checkpoint.format.errors import CheckpointError
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.version_results import checkpoint_of
from orchestrator.club.formats.versions import Version
from orchestrator.club.versions.contributions import Contribution, Contributions
from orchestrator.club.versions.file_check import conversation_index

MAX_COUNTED_BYTES = 4 << 20
"""A larger file would keep a page waiting while its tokens are counted."""


class LearnedShares:
    """Remembers what it has counted, since neither a file nor a finished version ever changes."""

    def __init__(self) -> None:
        self._counted: dict[tuple[str, str, str], tuple[int, int, int]] = {}

    def words(self, club: ClubFolder, known: Contributions, file: Contribution, version: Version) -> tuple[str, str]:
        """Return the state of a file that a finished version has had, and a sentence on what it lacks of it."""
        key = file.code, file.field, version.manifest
        if key not in self._counted and file.bundle.size <= MAX_COUNTED_BYTES:
            with contextlib.suppress(CheckpointError, ValueError):  # it has yet to come to this machine
                if (path := known.path(file)) is not None:
                    self._counted[key] = _count(club, file, path, version)
        if key not in self._counted:
            return f"used by version {version.number}", ""
        too_long, rows, length = self._counted[key]
        if not too_long:
            return "learned", ""
        lack = (
            f"Version {version.number} has cut or left out {too_long:,} of {rows:,} rows, which have more than its "
            f"{length:,} tokens. The host can raise train.seq_len for the next one."
        )
        return "learned in part" if too_long < rows else "too long to learn", lack


def _count(club: ClubFolder, file: Contribution, path: Path, version: Version) -> tuple[int, int, int]:
    """Return the number of rows that are too long, that of all rows, and the version's length."""
    length = saved_settings(load_manifest(Store.open(club.url), checkpoint_of(version)))["train"]["seq_len"]
    index = conversation_index(club, path, file.field)
    if index is None:  # plain text is divided
        return 0, 0, length
    is_too_long = np.reshape(index[:, 0] > length + 1, (-1, 1 + file.has_pairs)).any(axis=1)
    return int(is_too_long.sum()), len(is_too_long), length
