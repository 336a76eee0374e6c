"""Tracks the files below a folder by polling, at a cost that hardly grows with the parts that no longer change.

`KeptFolder` calls `scan` repeatedly on a member's checkpoint folder, which may have a thousand subfolders. Two things
keep that cheap. A folder is not listed again while its modification time stays the same. And *quiet* folders, which the
caller expects to change seldom, are checked in turn, only a few in each scan.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

QUIET_AT_ONCE = 16
"""This many quiet folders are listed in one scan."""
BUSY_SCANS = 8
"""After a change, a quiet folder is listed in this many scans in a row."""
TICK_S = 2.5
"""An upper bound on the resolution of modification times. The coarsest file systems have two seconds."""


@dataclass(slots=True)
class _Folder:
    """The last listing of one folder.

    Its entries are tuples, which the garbage collector need not follow. An old club has a thousand folders.
    """

    modified: int = 0
    modified_seen: float = 0.0
    """When `modified`, the folder's modification time, was first seen, by the monotonic clock."""
    is_settled: bool = False
    """Whether it was listed over `TICK_S` after `modified_seen`, so that any further change alters `modified`."""
    names: tuple[str, ...] = ()
    files: tuple[str, ...] = ()
    folders: tuple[str, ...] = ()
    """The paths of the subfolders. All paths of folders end with a slash."""
    watched: tuple[str, ...] = ()
    """The entries of `folders` that are not quiet."""


class FolderTree:
    """The files below a folder, as repeated scans find them.

    The methods block, and are not thread-safe. A folder that cannot be read counts as empty.

    Args:
        root: the folder.
        is_quiet: whether a folder, given as `a/b/`, seldom changes. Such ones are listed when they appear, and then in
            turn, so another process's change in them shows some scans later.
    """

    def __init__(self, root: Path, is_quiet: Callable[[str], bool] = lambda folder: False) -> None:
        self._root = f"{root}/"
        self._is_quiet = is_quiet
        self.paths: set[str] = set()
        """The files that the scans have found."""
        self.changes = 0
        """A counter that grows whenever `paths` changes."""
        self._folders: dict[str, _Folder] = {}
        self._turns: deque[str] = deque()
        """The quiet folders, in the order in which they are checked next."""
        self._busy: dict[str, int] = {}
        """Quiet folder that has changed lately -> the number of further scans that check it out of turn."""

    def scan(self) -> None:
        """Bring `paths` up to date."""
        is_first = not self._folders
        self._list("")
        if is_first:
            self._busy.clear()
            return
        due = [self._turns[place] for place in range(min(QUIET_AT_ONCE, len(self._turns)))]
        self._turns.rotate(-len(due))
        for folder in dict.fromkeys([*due, *self._busy]):
            before = self.changes
            self._list(folder)
            scans_left = self._busy.pop(folder, 0) - 1
            if self.changes != before:
                scans_left = BUSY_SCANS
            if scans_left > 0:
                self._busy[folder] = scans_left

    def expect(self, path: str) -> None:
        """Let the next scans see a change of this file, also in a quiet folder."""
        for folder in (path[: at + 1] for at, letter in enumerate(path) if letter == "/"):
            if folder in self._folders and self._is_quiet(folder):
                self._busy[folder] = BUSY_SCANS

    def _list(self, folder: str) -> None:
        """List a folder again if it may have changed, and then its subfolders that are not quiet."""
        known = self._folders.setdefault(folder, _Folder())
        path = self._root + folder
        try:
            if (modified := os.stat(path).st_mtime_ns) != known.modified:
                known.modified = modified
                known.modified_seen = time.monotonic()
                known.is_settled = False
            if not known.is_settled:
                known.is_settled = time.monotonic() > known.modified_seen + TICK_S
                if not known.names or tuple(os.listdir(path)) != known.names:
                    with os.scandir(path) as entries:
                        self._update(folder, list(entries))
        except OSError:  # it may have been deleted
            known.is_settled = False
            self._update(folder, [])
        for below in known.watched:
            self._list(below)

    def _update(self, folder: str, entries: list[os.DirEntry[str]]) -> None:
        """Replace a folder's entries: update `paths`, forget vanished subfolders, and list new quiet ones."""
        known = self._folders[folder]
        files_before = set(known.files)
        folders_before = set(known.folders)
        files = {folder + entry.name for entry in entries if not entry.is_dir()}
        folders = {f"{folder}{entry.name}/" for entry in entries if entry.is_dir(follow_symlinks=False)}
        known.names = tuple(entry.name for entry in entries)
        known.files = tuple(files)
        known.folders = tuple(folders)
        known.watched = tuple(sorted(below for below in folders if not self._is_quiet(below)))
        if files != files_before:
            self.changes += 1
        self.paths -= files_before - files
        self.paths |= files
        for gone in folders_before - folders:
            self._forget(gone)
        for new in sorted(folders.difference(folders_before, known.watched)):
            self._turns.append(new)
            self._busy[new] = BUSY_SCANS
            self._list(new)

    def _forget(self, folder: str) -> None:
        self._update(folder, [])
        del self._folders[folder]
        if self._is_quiet(folder):
            self._turns.remove(folder)
            self._busy.pop(folder, None)
