"""Local snapshots: the newest states of a participant's stage on its own disk, in case all other replicas are lost."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

from checkpoint.states.large_files import delete_large_file
from checkpoint.storage.atomic_file import atomic_write

MAX_SNAPSHOTS = 3
"""Number of snapshots to keep. A replica that crashes during a save still has the previous one, like all others."""
_NAME = re.compile(r"stage-(\d{1,9})-timeline-(\d{1,9})-commit-(\d{1,12})\.state")


class SnapshotFolder:
    """The snapshots of one stage in a folder.

    Args:
        folder: created by the first `save`.
        stage: snapshots of other stages are ignored.
    """

    def __init__(self, folder: Path, stage: int) -> None:
        self._folder = folder
        self.stage = stage

    def saved(self) -> frozenset[tuple[int, int]]:
        """Return (timeline, commit) of all snapshots, without verifying them."""
        return frozenset(self._found())

    def _found(self) -> dict[tuple[int, int], Path]:
        found: dict[tuple[int, int], Path] = {}
        with contextlib.suppress(OSError):
            for path in self._folder.iterdir():
                match = _NAME.fullmatch(path.name)
                if match is not None and int(match[1]) == self.stage:
                    found[int(match[2]), int(match[3])] = path
        return found

    def path(self, timeline: int, commit: int) -> Path:
        """Return where a snapshot is, or would be."""
        return self._folder / f"stage-{self.stage}-timeline-{timeline}-commit-{commit}.state"

    def save(self, timeline: int, commit: int, write: Callable[[BinaryIO], None]) -> None:
        """Write a state atomically, and delete all but the newest MAX_SNAPSHOTS.

        write: called with the new file. After an error in it, nothing has changed.

        Raises OSError, as for a full disk.
        """
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with atomic_write(self.path(timeline, commit)) as file:
            write(file)
        found = self._found()
        for key in sorted(found)[:-MAX_SNAPSHOTS]:
            found[key].unlink(missing_ok=True)

    def delete(self, timeline: int, commit: int) -> None:
        """Delete a snapshot if it exists."""
        with contextlib.suppress(OSError):
            delete_large_file(self.path(timeline, commit))

    def delete_other_stages(self) -> None:
        """Delete the snapshots of other stages, after the participant has moved to this one."""
        with contextlib.suppress(OSError):
            for path in self._folder.iterdir():
                match = _NAME.fullmatch(path.name)
                if match is not None and int(match[1]) != self.stage:
                    delete_large_file(path)


def delete_snapshots_from(folder: Path, timeline: int) -> None:
    """Delete the snapshots of all stages that have this timeline or a later one. Raises OSError."""
    for path in folder.glob("*.state"):
        match = _NAME.fullmatch(path.name)
        if match is not None and int(match[2]) >= timeline:
            delete_large_file(path)
