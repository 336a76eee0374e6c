"""Reads an engine's state while the engine computes."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Iterator
from typing import Any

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
        self._copies: deque[tuple[Any, Any]] | None = None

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
        if not self._copies:
            raise StopIteration
        return self._copies.popleft()

    def detach(self, patience_s: float = 0.0) -> None:
        """Copy the tensors that were not read yet. The caller holds the lock and is about to change the engine.

        patience_s: how long the reader may go on first, while the copies would take much memory.
        """
        deadline = time.monotonic() + patience_s
        while self._copies is None and self._unread > COPIED_AT_ONCE and (left := deadline - time.monotonic()) > 0:
            if not self._lock.wait(min(left, STALLED_S)):
                break
        if self._copies is None:
            self._copies = deque((tensor_slice, values.clone()) for tensor_slice, values in self._live)
