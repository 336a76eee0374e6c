"""A lock on a file, held by one process of a machine at a time.

The package `filelock` does not fit here. Where a file system has no locks, as on many clusters, it falls back to a
marker file, or raises. It also cannot delete a lock's file, and looking at a lock creates a deleted folder again.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

from tenacity import Retrying, retry_if_result, stop_after_delay, wait_fixed

from checkpoint.storage.file_system import is_unsupported, warn_unsupported

_POLL_S = 0.02


class FileLock:
    """The operating system releases the lock when its process ends, even if it is killed.

    Where the file system has no locks, every process gets it, and a warning is logged once.

    Args:
        path: created if it does not exist. Its folder must exist.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._handle: int | None = None

    @property
    def is_held(self) -> bool:
        """Whether this object holds the lock."""
        return self._handle is not None

    def acquire(self) -> bool:
        """Return whether this object has the lock now. Raises OSError if the file cannot be opened."""
        handle = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(handle)
            return False
        except OSError as error:
            if not is_unsupported(error):
                os.close(handle)
                raise
            warn_unsupported("file locks", str(self._path.parent))
        if not self._is_current(handle):  # the last holder has deleted the file since it was opened
            os.close(handle)
            return self.acquire()
        self._handle = handle
        return True

    def wait(self, timeout_s: float) -> bool:
        """Try to acquire the lock for up to `timeout_s`, and return whether this object has it."""
        retrying = Retrying(
            stop=stop_after_delay(timeout_s),
            wait=wait_fixed(_POLL_S),
            retry=retry_if_result(lambda is_held: not is_held),
            retry_error_callback=lambda state: False,
        )
        return retrying(self.acquire)

    def _is_current(self, handle: int) -> bool:
        """Whether the open file is still the one at the lock's path."""
        try:
            return os.path.samestat(os.fstat(handle), os.stat(self._path))
        except FileNotFoundError:
            return False

    def write(self, text: str) -> None:
        """Replace the file's content, for processes that do not get the lock."""
        assert self._handle is not None
        os.ftruncate(self._handle, 0)
        os.pwrite(self._handle, text.encode(), 0)

    def release(self, *, delete: bool = False) -> None:
        """Release the lock if it is held, and delete its file if asked."""
        if self._handle is None:
            return
        if delete:
            self._path.unlink(missing_ok=True)
        os.close(self._handle)
        self._handle = None


def is_locked(path: Path) -> bool:
    """Whether a process holds the lock of this file."""
    lock = FileLock(path)
    try:
        is_free = lock.acquire()
    except OSError:  # its folder is deleted meanwhile
        return False
    if is_free:
        lock.release()
    return not is_free
