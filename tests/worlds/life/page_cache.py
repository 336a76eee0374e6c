"""What a power cut leaves of the files that a machine has not synced."""

from __future__ import annotations

import os
import random
from pathlib import Path


class PageCache:
    """Knows which contents are durable. It never writes back by itself, so every missing sync shows."""

    def __init__(self) -> None:
        self._durable: dict[int, int] = {}
        """The size that was synced, by inode. Times would also count files that were only touched."""

    def synced(self, handle: int) -> None:
        """Note that a file's present content is on the disk."""
        found = os.fstat(handle)
        self._durable[found.st_ino] = found.st_size

    def lose(self, disk: Path, rng: random.Random) -> list[Path]:
        """Delete or empty each file that was not synced with its present size, and return them."""
        lost = []
        for path in sorted(one for one in disk.rglob("*") if one.is_file() and not one.is_symlink()):
            found = path.stat()
            if found.st_size not in (0, self._durable.get(found.st_ino)):
                lost.append(path)
                if rng.random() < 0.5:
                    path.unlink()
                else:  # its name has reached the journal, and its content has not
                    os.truncate(path, 0)
        return lost
