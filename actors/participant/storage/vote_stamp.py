"""Tells a vote file that its participant has written in place from a copy, which may be older than what was sent.

No program can set a file's ctime, and every way to copy or restore a file changes it, also over the same inode. So an
empty file beside the vote has the vote's hash and ctime in its name. Only an image of a whole disk goes unnoticed.

    vote.stamp-HASH-CTIME          the vote with this hash is in place
    vote.stamp-HASH-in-INODE       it is being written into the folder with this inode, and a crash may end that
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path


class VoteStamp:
    """The stamp of the vote file at `path`. It needs no sync of its own. All methods raise OSError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._prefix = f"{path.name}.stamp-"

    def _pending(self, digest: bytes) -> Path:
        return self._path.with_name(f"{self._prefix}{digest.hex()}-in-{self._path.parent.stat().st_ino}")

    def _final(self, digest: bytes) -> Path:
        return self._path.with_name(f"{self._prefix}{digest.hex()}-{self._path.stat().st_ctime_ns}")

    @contextlib.contextmanager
    def writing(self, digest: bytes) -> Iterator[None]:
        """Stamp the vote with this hash, which the block writes. A crash leaves a stamp for either vote."""
        pending = self._pending(digest)
        pending.touch(mode=0o600)
        try:
            yield
        except OSError:
            pending.unlink(missing_ok=True)
            raise
        self._finish(digest)

    def _finish(self, digest: bytes) -> None:
        with contextlib.suppress(OSError):  # the pending stamp counts, too
            self.delete(but=self._pending(digest).rename(self._final(digest)))

    def is_in_place(self, digest: bytes) -> bool:
        """Whether the vote, which has this hash, is the very file that was stamped."""
        if not self._pending(digest).exists():
            return self._final(digest).exists()
        self._finish(digest)
        return True

    def delete(self, but: Path | None = None) -> None:
        """Delete the stamps."""
        for path in self._path.parent.glob(f"{self._prefix}*"):
            if path != but:
                path.unlink(missing_ok=True)
