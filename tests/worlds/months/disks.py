"""Disks that are full and stores that fail, for the processes of some homes."""

from __future__ import annotations

import asyncio
import errno
import os
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from checkpoint.format.errors import StoreError
from checkpoint.storage.store import Store


def caller() -> str:
    """Return the name of the home whose process or command runs now, or else that of the world's thread."""
    return getattr(asyncio._get_running_loop(), "name", threading.current_thread().name)


@contextmanager
def failing_disks(
    full: set[str], cut_off: set[str], synced: Callable[[int], None] = lambda handle: None
) -> Iterator[None]:
    """Fail all durable writes of the homes named in `full`, and all calls to the store of those in `cut_off`.

    The caller changes both sets while the block lasts. Participants use real files, so the calls are replaced.
    `synced` is called with the handle of each durable write.
    """
    repeat = Store._repeat
    free_bytes = Store.free_bytes

    def fsync(handle: int) -> None:
        if caller() in full and stat.S_ISREG(os.fstat(handle).st_mode):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        synced(handle)

    def attempt(store: Store, doing: str, operation: Callable[[], Any]) -> Any:
        if caller() in cut_off and store._root.endswith(".checkpoints"):  # snapshots are read through a Store, too
            raise StoreError(f"{doing} failed: timed out.")
        return repeat(store, doing, operation)

    with (
        patch.object(os, "fsync", fsync),
        patch.object(Store, "_repeat", attempt),
        patch.object(Store, "free_bytes", lambda store: 0 if caller() in full else free_bytes(store)),
    ):
        yield
