"""A file lock, so that only one process of a machine tokenises a corpus."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from checkpoint.storage.file_lock import FileLock

log = logging.getLogger(__name__)

BUILD_TIMEOUT_S = 1800.0
"""Maximum wait for another process's build. Longer: a hung process blocks the others. Shorter: work is done twice."""


@contextmanager
def one_builder(path: Path, timeout_s: float = BUILD_TIMEOUT_S) -> Iterator[None]:
    """Hold a lock on the file `path` while building. Others wait for up to `timeout_s` seconds, then build as well.

    The lock only saves work: files are written atomically, so two processes may build at the same time, as they do on
    file systems without locks. Raises OSError when the lock file cannot be created.
    """
    lock = FileLock(path)
    if not lock.acquire():
        log.info("another process is tokenising the corpus; waiting for %s", path)
        if not lock.wait(timeout_s):
            log.warning("another process has held %s until the deadline; building without it", path)
    try:
        yield
    finally:
        lock.release(delete=True)
