"""Lets a thread save an engine's state while the engine goes on computing.

The thread reads one tensor at a time under the engine's lock. Before the engine changes, its caller *detaches* the
reader: the unread tensors are copied, so that the saved state is still that of one moment.
"""

from __future__ import annotations

import contextlib
import tempfile
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from io import BufferedRandom
from pathlib import Path
from typing import Any

from checkpoint.format.tensor_entry import value_bytes
from sharding.plan.memory import COPIED_AT_ONCE

STALLED_S = 1.0
"""A reader that takes no tensor for this long is not waited for."""


class LiveTensors:
    """Tensors of an engine: read from it until it is about to change, then from copies.

    Args:
        live: the engine's tensors; read only here.
        lock: held by the thread that uses the engine.
        nbytes: of all tensors, if `detach` is to wait for the reader.
    """

    def __init__(self, live: Iterator[tuple[Any, Any]], lock: threading.Lock, nbytes: int = 0) -> None:
        self._live = live
        self._lock = threading.Condition(lock)
        self._unread = nbytes
        self._copies: deque[tuple[Any, Callable[[], Any]]] | None = None

    def __iter__(self) -> LiveTensors:
        return self

    def __next__(self) -> tuple[Any, Any]:
        if self._copies is None:
            with self._lock:
                if self._copies is None:
                    tensor_slice, values = next(self._live)
                    self._unread -= values.nbytes
                    self._lock.notify_all()
                    return tensor_slice, values.clone()
        copies = self._copies
        if not copies:
            raise StopIteration
        tensor_slice, read = copies.popleft()
        return tensor_slice, read()

    def detach(self, patience_s: float = 0.0, folder: Path | None = None) -> None:
        """Copy the tensors that were not read yet. The caller holds the lock and is about to change the engine.

        patience_s: how long the reader may go on first, while the copies would take much memory.
        folder: takes the copies beyond `COPIED_AT_ONCE` bytes in a temporary file.
        """
        deadline = time.monotonic() + patience_s
        while self._copies is None and self._unread > COPIED_AT_ONCE and (left := deadline - time.monotonic()) > 0:
            if not self._lock.wait(min(left, max(STALLED_S, patience_s / 5))):  # one tensor may be large
                break
        if self._copies is not None:
            return
        copies: deque[tuple[Any, Callable[[], Any]]] = deque()
        spill = _Spill(folder)
        for tensor_slice, values in self._live:
            copies.append((tensor_slice, spill.keep(values)))
        self._copies = copies

    def drop(self) -> None:
        """End the tensors, and free their copies, even if the reader is stuck. The caller holds the lock."""
        self._live = iter(())
        self._copies = deque()


class _Spill:
    """Keeps the first copies in memory, and the others in a file without a name."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        self._kept = 0

    @cached_property
    def _file(self) -> BufferedRandom:
        file = tempfile.TemporaryFile(dir=self._folder)  # noqa: SIM115 - it lives as long as its copies
        weakref.finalize(self, file.close)
        return file

    def keep(self, values: Any) -> Callable[[], Any]:
        """Return a function that returns the present values."""
        self._kept += values.nbytes
        if self._folder is not None and self._kept > COPIED_AT_ONCE:
            with contextlib.suppress(OSError):  # with a full disk, the memory has to do
                start = self._file.tell()
                self._file.write(value_bytes(values))
                self._file.flush()
                return partial(self._read, start, values.new_empty(0), values.shape)
        copy = values.clone()
        return lambda: copy

    def _read(self, start: int, like: Any, shape: tuple[int, ...]) -> Any:
        values = like.new_empty(shape)
        self._file.seek(start)
        self._file.readinto(value_bytes(values))
        return values
