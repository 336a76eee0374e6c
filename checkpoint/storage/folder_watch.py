"""Spares a process that waits for files from listing and reading them while nothing changes.

Such a process polls, and asks `FolderWatch.is_due` before each poll. That costs only one `stat` for each folder.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable

BUSY_S = 30.0
"""After a change, every poll is due for this long. More files usually follow, and file systems round their times."""
REST_S = 16.0
"""The longest time between two polls. A change that the folders' times do not show is noticed this late."""


class FolderWatch:
    """Tells from the modification times of some folders whether a poll is due. The folders need not exist.

    Unlike the system's notifications, that also works on network disks, and on Windows' disks inside WSL.
    """

    def __init__(self, folders: Iterable[str | os.PathLike[str]], clock: Callable[[], float] = time.monotonic) -> None:
        self._folders = [os.fspath(folder) for folder in folders]
        self._clock = clock
        self._modified: list[int | None] = []
        self._changed_at = clock()
        self._due_at = clock()

    def is_due(self) -> bool:
        """Return whether the caller should list the folders now."""
        now = self._clock()
        modified = [_modified(folder) for folder in self._folders]
        if modified != self._modified:
            self._modified = modified
            self._changed_at = now
        if self._changed_at + BUSY_S < now < self._due_at:
            return False
        self._due_at = now + REST_S
        return True


def _modified(folder: str) -> int | None:
    try:
        return os.stat(folder).st_mtime_ns
    except OSError:
        return None
